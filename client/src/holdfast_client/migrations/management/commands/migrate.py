"""Django's ``migrate`` with short lock timeouts and retries."""

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any, Final

from django.core.management.commands import migrate
from django.db import OperationalError, connections
from django.db.migrations.recorder import MigrationRecorder

from holdfast_client.migrations.retries import (
    LOCK_TIMEOUT_MS,
    RETRY_TIMEOUT_S,
    AlreadyApplied,
    LockTimeout,
    Retries,
    may_end_transaction,
)

_IDLE: Final = 0  # PQTRANS_IDLE, in both versions of psycopg


class Command(migrate.Command):  # type: ignore[misc]
    """The command, which repeats a migration only if its changes and its record form one transaction."""

    _retries: Retries | None = None
    _timeout: LockTimeout | None = None
    """Set while an atomic migration is applied."""

    def add_arguments(self, parser: Any) -> None:
        super().add_arguments(parser)
        parser.add_argument(
            "--lock-timeout-ms", type=int, default=LOCK_TIMEOUT_MS, help="Longest wait of one attempt for a lock."
        )
        parser.add_argument(
            "--retry-timeout-s", type=float, default=RETRY_TIMEOUT_S, help="Time after which the attempts end."
        )

    def handle(self, *args: Any, **options: Any) -> None:
        command = partial(super().handle, *args, **options)
        self._connection = connections[options["database"]]
        if self._connection.vendor != "postgresql" or not self._connection.get_autocommit():
            command()
            return
        self._lock_timeout_ms = int(options["lock_timeout_ms"])
        self._retries = Retries(options["retry_timeout_s"])
        self._retries.has_connected = True
        with ExitStack() as stack:
            for connection in connections.all():
                stack.enter_context(connection.execute_wrapper(self._observe))
            self._retries.run(partial(self._attempt, command))

    def migration_progress_callback(self, action: str, migration: Any = None, fake: bool = False) -> None:
        super().migration_progress_callback(action, migration, fake)
        if self._retries is None:
            return
        if action in ("apply_success", "unapply_success"):
            self._retries.hazard = None
            self._retries.record_progress()
        elif action == "unapply_start":
            self._retries.hazard = "Django records a reversal in a separate transaction"
        elif action == "apply_start" and migration.atomic:
            migration.apply = partial(self._apply, migration)
        elif action == "apply_start":
            self._retries.hazard = "it is not atomic"

    def _attempt(self, command: Callable[[], None]) -> None:
        if self._connection.connection is not None and not self._connection.is_usable():
            self._connection.close()
        command()

    def _apply(self, migration: Any, state: Any, schema_editor: Any) -> Any:
        assert self._retries is not None
        timeout = LockTimeout(self._lock_timeout_ms, self._execute)
        timeout.before_statement("")  # this begins the transaction, which `_observe` expects
        self._timeout = timeout
        try:
            state = type(migration).apply(migration, state, schema_editor)
            # If deferred statements remained, Django would record the migration only after its commit.
            while schema_editor.deferred_sql:
                schema_editor.execute(schema_editor.deferred_sql.pop(0), None)
            if self._retries.hazard is None:
                self._require_unrecorded(migration)
            if self._connection.run_on_commit:
                self._forbid_retries("its on_commit callbacks may not have run")
        finally:
            self._timeout = None
        return state

    def _require_unrecorded(self, migration: Any) -> None:
        """Wait for an earlier attempt that is still committing. The version table has no unique constraint."""
        recorder = MigrationRecorder(self._connection)
        self._execute(f"LOCK TABLE {recorder.Migration._meta.db_table} IN SHARE ROW EXCLUSIVE MODE")
        for app, name in migration.replaces or [(migration.app_label, migration.name)]:
            if recorder.migration_qs.filter(app=app, name=name).exists():
                raise AlreadyApplied(f"migration {migration} was applied by another session")

    def _observe(self, execute: Callable[..., Any], sql: Any, parameters: Any, many: bool, context: Any) -> Any:
        assert self._retries is not None
        if self._timeout is None or self._retries.hazard is not None:
            return execute(sql, parameters, many, context)
        if context["connection"] is not self._connection:
            self._forbid_retries("it uses a second database connection")
        elif may_end_transaction(str(sql)) or self._connection.connection.info.transaction_status == _IDLE:
            self._forbid_retries("it ends its own transaction")
        else:
            self._timeout.before_statement(str(sql))
        try:
            return execute(sql, parameters, many, context)
        except OperationalError as error:
            self._timeout.note_error(str(sql), error)
            raise

    def _forbid_retries(self, hazard: str) -> None:
        assert self._retries is not None
        assert self._timeout is not None
        if self._retries.hazard is None:
            self._timeout.raise_caught_error()
            self._retries.hazard = hazard
            self._timeout.remove()

    def _execute(self, sql: str) -> Any:
        with self._connection.cursor() as cursor:
            cursor.execute(sql)
            return cursor.fetchone()[0] if cursor.description else None
