"""Errors of the library. Errors of the driver and of the application are never wrapped in them, except as a cause."""


class ClientError(Exception):
    """The base class of the library's errors."""


class UsageError(ClientError):
    """A call that the library cannot make safe, such as a transaction inside another one."""


class SchemaMissing(ClientError):
    """The library's tables do not exist in the database."""


class InvalidKey(ClientError, ValueError):
    """An idempotency key or scope that is empty, too long or not printable."""


class KeyReused(ClientError):
    """An idempotency key that was committed with another function or other arguments. Nothing was changed."""

    def __init__(self, key: str) -> None:
        super().__init__(key)
        self.key = key

    def __str__(self) -> str:
        return f"idempotency key {self.key!r} was already used with different arguments. Use a new key for new work."


class OutcomeUnknown(ClientError):
    """A transaction that may have been committed. `key` is None for a function that is declared idempotent."""

    def __init__(self, key: str | None = None, retry_after: float = 1.0) -> None:
        super().__init__(key, retry_after)
        self.key = key
        self.retry_after = retry_after

    def __str__(self) -> str:
        hint = f"Run it again with key={self.key!r} and the same scope and step."
        return f"could not determine whether the transaction was committed. {hint}"


class Unavailable(ClientError):
    """A call that changed nothing and can be repeated after `retry_after` seconds."""

    def __init__(self, message: str = "the database is unavailable", retry_after: float = 1.0) -> None:
        super().__init__(message)
        self.retry_after = retry_after


class Overloaded(Unavailable):
    """A call that the proxy, the server or the application's connection pool rejected."""


class DeadlineExceeded(Unavailable):
    """A call that did not succeed before its deadline."""


class LeaseLost(ClientError):
    """A lease that has expired, was released or has another holder. The fenced transaction changed nothing."""


class LeaseHeld(ClientError):
    """A lease that another holder kept for longer than the caller would wait."""
