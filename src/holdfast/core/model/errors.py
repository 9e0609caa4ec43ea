"""The exceptions for expected failures, which a command reports without a traceback."""

from enum import StrEnum


class HoldfastError(Exception):
    """Base of all expected errors. The message tells the operator what to do."""


class RefusalCode(StrEnum):
    """The ``code`` of an agent's refusal, for the cases in which a command does more than report it."""

    TRY_AGAIN = "try_again"
    BUSY = "busy"
    NO_AGENT = "no_agent"
    CANNOT_COPY = "cannot_copy"


class RefusedError(HoldfastError):
    """A refusal of an operator request. ``code`` is a `RefusalCode`, or empty."""

    def __init__(self, message: str, code: str = "") -> None:
        super().__init__(message)
        self.code = code


class BusyError(HoldfastError):
    """A failure because a server or a disk is slow, starting or stopping. It is no evidence of a lasting fault."""


class ConfigurationError(HoldfastError):
    """Invalid setting or argument (exit status 2). ``setting`` is given if a credential in its file is at fault."""

    def __init__(self, *arguments: object, setting: str = "") -> None:
        super().__init__(*arguments)
        self.setting = setting


class IncompatibleVersionError(ConfigurationError):
    """A process that serves another version of the HTTP API."""


class HostEnvironmentError(HoldfastError):
    """Missing program, port, disk space or permission on the host (exit status 2)."""


class FileAbsentError(HostEnvironmentError):
    """An agent's statement that a file does not exist, as opposed to a failure to read it."""

    TEXT = "No such file or directory"
    """The body of that response. Status 404 alone can also mean that the agent lacks the route."""


class DcsUnavailableError(HoldfastError):
    """Timeout or failure of a DCS request."""


class StoredStateError(HoldfastError):
    """Stored state that is missing, unreadable, outdated or of another cluster. It never justifies a bootstrap."""


class NotPairedError(StoredStateError):
    """The result of a poll that found the other region without this one as its peer."""


class PostgresError(HoldfastError):
    """Failure of an operation on a PostgreSQL server."""


class RecoveryError(PostgresError):
    """Failure of a start after PostgreSQL has accepted its settings, port and memory, which points to its files."""


class CopyFailedError(PostgresError):
    """Failure of a clone after it has begun to load its source. It is not repeated like other failed actions."""


class CopySpaceError(CopyFailedError):
    """Failure of a clone for lack of space."""


class BackupError(HoldfastError):
    """A backup repository that is unreachable, incomplete or damaged, or a failure of the backup engine."""


class RepositoryDamageError(BackupError):
    """A stored file that is missing or has the wrong content. Unlike other failures, it would recur on any host."""


class ProtocolViolationError(HoldfastError):
    """A state that no rule covers, or a message out of order."""
