"""The meaning of each answer to a test login."""

import asyncio
from dataclasses import replace
from unittest.mock import Mock

import pytest

from holdfast.core.model.errors import PostgresError
from holdfast.core.model.repair import LoginError
from holdfast.core.pgwire import messages as m
from tests.support.postgres.scripted import ScriptedServer

READY = m.ready_for_query(m.IDLE)
CLOSED = LoginError("08006", "server closed the connection unexpectedly", is_crash=True)


async def try_login(server: ScriptedServer, output: bytes, monkeypatch: pytest.MonkeyPatch) -> tuple[object, bytes]:
    """Return the result, or the type of the error, and what the server has received."""

    async def connect(path: object) -> tuple[asyncio.StreamReader, Mock]:
        reader = asyncio.StreamReader()
        reader.feed_data(output)
        reader.feed_eof()
        return reader, writer

    writer = Mock()
    monkeypatch.setattr(asyncio, "open_unix_connection", connect)
    (result,) = await asyncio.gather(server.try_login("app"), return_exceptions=True)
    assert writer.close.called
    return type(result) if isinstance(result, BaseException) else result, b"".join(
        c.args[0] for c in writer.write.mock_calls
    )


@pytest.mark.parametrize(
    ("output", "expected"),
    [
        (m.authentication(0) + m.parameter_status("a", "b") + READY, None),
        (m.authentication(12) + m.message(m.NOTICE, bytes(64 * 1024 - 4)) + READY, None),
        (m.fatal("53300", "too many").encode(), LoginError("53300", "too many")),
        (m.ErrorReport("PANIC", "XX000", "damaged").encode(), LoginError("XX000", "damaged", is_crash=True)),
        (m.fatal("3D000", "missing", detail='directory "base/5"').encode(), LoginError("3D000", "missing")),
        (m.authentication(0), CLOSED),
        (m.fatal("3D000", "dropped").encode(), PostgresError),
        (m.authentication(5) + READY, PostgresError),
        (m.message(m.NOTICE, bytes(64 * 1024 - 3)) + READY, PostgresError),
        (READY[:-1], PostgresError),
    ],
    ids=lambda value: "output" if isinstance(value, bytes) else None,
)
async def test_only_a_clear_answer_of_the_server_is_a_result(
    server: ScriptedServer, output: bytes, expected: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert (await try_login(server, output, monkeypatch))[0] == expected


@pytest.mark.parametrize("major", [16, 17])
async def test_login_uses_scram_and_fires_no_trigger(
    server: ScriptedServer, major: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    server.instance.installation = replace(server.instance.installation, version=(major, 0))
    _, sent = await try_login(server, m.sasl_mechanisms(["SCRAM-SHA-256"]), monkeypatch)
    assert (b"SCRAM-SHA-256" in sent, b"event_triggers\0off" in sent) == (True, major >= 17)
