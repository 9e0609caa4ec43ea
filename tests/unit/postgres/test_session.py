"""The agent's session: when it reconnects, and what each failure means."""

import asyncio
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import psycopg
import pytest

from holdfast.core.model.errors import PostgresError
from holdfast.postgres import session as session_module
from holdfast.postgres.session import (
    AgentAuthenticationError,
    NoResponseError,
    NotAcceptingError,
    ProbeRole,
    SuperuserSession,
)
from tests.support.simulated_time import in_simulated_time

BROKEN = psycopg.OperationalError("server closed the connection")
HANGS = TimeoutError()


class Driver:
    """Connections whose statements return their role in ``row_count`` rows, unless an error is queued."""

    def __init__(self) -> None:
        self.login_errors: list[Exception] = []
        self.errors: list[Exception] = []
        self.connections: list[SimpleNamespace] = []
        self.row_count = 1

    async def connect(self, conninfo: str, settings: dict[str, str], **options: Any) -> SimpleNamespace:
        async def close() -> None:
            connection.closed = True

        async def execute(query: str | bytes, parameters: object = None) -> SimpleNamespace | None:
            if isinstance(query, str):
                connection.role = settings["role"] if query == "RESET ROLE" else "none"
                return None
            if self.errors:
                error = self.errors.pop(0)
                connection.broken = error is BROKEN
                raise await asyncio.Future[Exception]() if error is HANGS else error
            result = SimpleNamespace(nfields=1, ntuples=self.row_count, get_value=lambda row, column: b"ab")
            return SimpleNamespace(pgresult=result, fetchall=AsyncMock(return_value=[(connection.role, parameters)]))

        if self.login_errors:
            raise self.login_errors.pop(0)
        info = SimpleNamespace(dbname=options["dbname"], server_version=170000)
        connection = SimpleNamespace(
            closed=False, broken=False, role=settings["role"], info=info, execute=execute, close=close
        )
        self.connections.append(connection)
        return connection


@pytest.fixture
def driver(monkeypatch: pytest.MonkeyPatch) -> Driver:
    monkeypatch.setattr(session_module, "connect", (model := Driver()).connect)
    return model


def create_session(probe_role: ProbeRole | None = None) -> SuperuserSession:
    return SuperuserSession(lambda: "host", 5432, lambda: "password", 5000, probe_role=probe_role)


@pytest.mark.parametrize(
    ("is_connected", "errors", "kind", "logins"),
    [
        (True, [BROKEN], None, 2),
        (True, [BROKEN, BROKEN], NoResponseError, 2),
        (True, [BROKEN, psycopg.InterfaceError()], NoResponseError, 2),
        (True, [BROKEN, psycopg.ProgrammingError()], PostgresError, 2),
        (False, [BROKEN], NoResponseError, 1),
        (True, [psycopg.errors.LockNotAvailable()], PostgresError, 1),
        (True, [psycopg.InterfaceError()], PostgresError, 1),
        (True, [psycopg.ProgrammingError()], PostgresError, 1),
    ],
)
async def test_statement_is_repeated_only_if_an_earlier_connection_turns_out_to_be_broken(
    driver: Driver, is_connected: bool, errors: list[Exception], kind: type | None, logins: int
) -> None:
    session = create_session()
    if is_connected:
        await session.fetch("")
    driver.errors += errors
    (result,) = await asyncio.gather(session.fetch("", (1,)), return_exceptions=True)
    assert result == [("none", (1,))] if kind is None else type(result) is kind
    assert len(driver.connections) == logins


@pytest.mark.parametrize(
    ("text", "kind", "is_starting"),
    [
        ("the database system is starting up", NotAcceptingError, True),
        ("the database system is not yet accepting connections", NotAcceptingError, True),
        ("the database system is shutting down", NotAcceptingError, False),
        ("password authentication failed", AgentAuthenticationError, None),
        ("too many clients", NoResponseError, None),
    ],
)
async def test_failed_login_is_classified(driver: Driver, text: str, kind: type, is_starting: bool | None) -> None:
    driver.login_errors.append(psycopg.OperationalError(text))
    with pytest.raises(PostgresError) as raised:
        await create_session().fetch("")
    assert (raised.type, getattr(raised.value, "starting", None)) == (kind, is_starting)


async def test_template_replaces_a_missing_database_for_one_statement(driver: Driver) -> None:
    driver.login_errors.append(psycopg.OperationalError('FATAL:  database "postgres" does not exist'))
    session = create_session()
    for _ in range(3):
        await session.fetch("")
    assert [(c.info.dbname, c.closed) for c in driver.connections] == [("template1", True), ("postgres", False)]
    assert await session.read_major() == 17


async def test_closed_session_reconnects_but_repeats_nothing(driver: Driver) -> None:
    session = create_session()
    await session.close()
    await session.fetch("")
    driver.errors.append(BROKEN)
    with pytest.raises(NoResponseError):
        await session.fetch("")


async def test_probe_runs_as_the_superuser_only_on_request_or_without_a_privilege(driver: Driver) -> None:
    session = create_session(ProbeRole())
    roles = [(await session.fetch("", as_superuser=flag))[0][0] for flag in (False, True, False)]
    driver.errors.append(psycopg.errors.InsufficientPrivilege())
    roles += [(await session.fetch(""))[0][0] for _ in range(2)]
    assert [role == "none" for role in roles] == [False, True, False, True, True]


@pytest.mark.parametrize(("options", "waited_s"), [({}, 5), ({"deadline_ms": 8000}, 8)])
@in_simulated_time
async def test_statement_fails_at_its_deadline(driver: Driver, options: dict[str, Any], waited_s: int) -> None:
    driver.errors.append(HANGS)
    with pytest.raises(NoResponseError):
        await create_session().fetch("", **options)
    assert asyncio.get_running_loop().time() == pytest.approx(waited_s, abs=0.001)


@pytest.mark.parametrize(("max_rows", "max_bytes", "is_read"), [(3, 6, True), (2, 6, False), (3, 5, False)])
async def test_large_result_is_not_converted(
    driver: Driver, max_rows: int, max_bytes: int, is_read: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(session_module, "RESULT_ROWS_MAX", max_rows)
    monkeypatch.setattr(session_module, "RESULT_BYTES_MAX", max_bytes)
    driver.row_count = 3
    (result,) = await asyncio.gather(create_session().fetch(""), return_exceptions=True)
    assert isinstance(result, list if is_read else PostgresError)
