"""Alembic's online mode with short lock timeouts and retries."""

import re
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any, Final

from alembic import op
from alembic.runtime.migration import MigrationContext
from sqlalchemy import Connection, Engine, event

from holdfast_client.migrations.retries import (
    LOCK_TIMEOUT_MS,
    RETRY_TIMEOUT_S,
    LockTimeout,
    Retries,
    may_end_transaction,
)

_RELATIVE_REVISION: Final = re.compile(r"[+-]\d+$")


def run_with_retries(
    run_migrations_online: Callable[[], object],
    *,
    lock_timeout_ms: int = LOCK_TIMEOUT_MS,
    retry_timeout_s: float = RETRY_TIMEOUT_S,
) -> None:
    """Call the function of ``env.py`` that connects and migrates, and repeat it after a lock timeout or a failover.

    Raises the function's error if a revision may be partly committed, or after ``retry_timeout_s``.
    """
    retries = Retries(retry_timeout_s)

    def attempt() -> None:
        observer = _Observer(retries, lock_timeout_ms)
        listeners: dict[str, Callable[..., None]] = {
            "before_cursor_execute": observer.before_statement,
            "commit": observer.before_commit,
            "handle_error": observer.on_error,
        }
        with ExitStack() as stack:
            for name, listener in listeners.items():
                event.listen(Engine, name, listener)
                stack.callback(event.remove, Engine, name, listener)
            run_migrations_online()

    retries.run(attempt)


def _find_context() -> MigrationContext | None:
    """Return None outside ``context.run_migrations``. Every Alembic command repeats the rest of ``env.py``."""
    try:
        return op.get_context()
    except AttributeError, NameError:
        return None


class _Observer:
    """A listener that checks that each commit of one attempt ends with a change of the version table."""

    def __init__(self, retries: Retries, lock_timeout_ms: int) -> None:
        self._retries = retries
        self._lock_timeout_ms = lock_timeout_ms
        self._connection: Connection | None = None
        self._is_relative = False
        self._is_recorded = False
        self._is_committing = False
        self._timeout: LockTimeout | None = None

    def before_statement(
        self, connection: Connection, cursor: Any, sql: str, parameters: Any, execution: Any, many: bool
    ) -> None:
        self._retries.has_connected = True
        context = _find_context()
        if context is None:
            return
        if self._is_committing:  # this statement proves that the commit has succeeded
            self._is_committing = False
            self._retries.hazard = None
            self._retries.record_progress()
        self._connection = context.connection
        self._is_relative = bool(_RELATIVE_REVISION.search(str(context.opts.get("destination_rev"))))
        if connection.dialect.name != "postgresql":
            self._forbid_retries("it uses another kind of database")
        elif getattr(connection.connection.dbapi_connection, "autocommit", False) or may_end_transaction(sql):
            self._forbid_retries("it is not atomic")
        if connection is not self._connection:
            return
        if self._retries.hazard is None:
            self._timeout = self._timeout or LockTimeout(self._lock_timeout_ms, self._execute)
            self._timeout.before_statement(sql)
        try:
            self._is_recorded = execution.compiled.statement.table.name == context.version_table
        except AttributeError:  # not an INSERT, UPDATE or DELETE
            self._is_recorded = False

    def on_error(self, context: Any) -> None:
        if self._timeout is not None and context.connection is self._connection:
            self._timeout.note_error(context.statement or "", context.original_exception)

    def before_commit(self, connection: Connection) -> None:
        is_migrating = _find_context() is not None
        if connection is not self._connection:
            if is_migrating:
                self._forbid_retries("it commits on a second database connection")
            return
        if self._timeout is not None:
            self._timeout.raise_caught_error()
        self._timeout = None
        if self._is_relative:
            self._forbid_retries("its target is relative to the current revision")
        elif self._is_recorded:
            self._is_committing = True
        elif is_migrating:
            self._forbid_retries("it is not atomic")

    def _forbid_retries(self, hazard: str) -> None:
        timeout = self._timeout
        if timeout is not None:
            timeout.raise_caught_error()
        self._retries.hazard = hazard
        self._timeout = None
        if timeout is not None:
            timeout.remove()

    def _execute(self, sql: str) -> Any:
        assert self._connection is not None
        result = self._connection.exec_driver_sql(sql)
        return result.scalar() if result.returns_rows else None
