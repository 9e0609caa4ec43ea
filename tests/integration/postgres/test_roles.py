"""Holdfast's own roles can log in with the passwords of its files, whoever has changed them."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from holdfast.model.errors import ConfigurationError, PostgresError
from holdfast.model.server_view import ServerStatus
from holdfast.postgres import config
from holdfast.postgres.config import REPLICATION_ROLE
from holdfast.postgres.roles import SUPERUSER
from holdfast.postgres.server import Server
from holdfast.postgres.session import AgentAuthenticationError
from tests.support.postgres.lab import PASSWORD, Lab

pytestmark = pytest.mark.live


@pytest.mark.parametrize(
    "change",
    [
        "ALTER ROLE {} PASSWORD 'another one'",
        "ALTER ROLE {} PASSWORD NULL",
        "ALTER ROLE {} NOLOGIN",
        "ALTER ROLE {} VALID UNTIL '2020-01-01'",
        "ALTER ROLE {} CONNECTION LIMIT 0",
    ],
)
async def test_whoever_is_locked_out_is_let_in_again(lab: Lab, change: str) -> None:
    primary = await lab.primary("a")
    assert await primary.restore_roles(is_primary=True) == ()
    somebody = await lab.connect("a")
    for role in (SUPERUSER, REPLICATION_ROLE):
        await somebody.execute(change.format(role).encode())
    assert sorted(await primary.restore_roles(is_primary=True)) == [REPLICATION_ROLE, SUPERUSER]
    assert await primary.restore_roles(is_primary=True) == ()
    for role in (SUPERUSER, REPLICATION_ROLE):
        settings = lab.settings_of("a")
        way = make_conninfo(host=settings.host, port=settings.port, user=role, password=PASSWORD, dbname="postgres")
        async with await psycopg.AsyncConnection.connect(way) as connection:
            assert connection.info.user == role
    assert "SCRAM-SHA-256$" not in lab.server_log("a")


async def test_a_standby_has_the_roles_of_its_primary(lab: Lab) -> None:
    await lab.primary("a")
    standby, _ = await lab.standby("b")
    assert await standby.restore_roles(is_primary=False) == ()


async def locked_out(lab: Lab, node: str) -> Server:
    """A new agent beside a server whose superuser has another password than its file."""
    async with await lab.connect(node) as somebody:
        await somebody.execute("ALTER ROLE postgres PASSWORD 'another one'")
    agent = lab.server(node)
    assert await agent.adopt()
    assert (await agent.poll()).status is ServerStatus.UNRESPONSIVE
    return agent


async def test_an_agent_that_has_no_session_gets_in_all_the_same(lab: Lab) -> None:
    await lab.primary("a")
    administrators = lab.data_dir("a") / "pg_ident.conf"
    administrators.write_text("theirs someone postgres\n")
    agent = await locked_out(lab, "a")
    assert await agent.restore_roles(is_primary=False) == ()  # it cannot know yet that it leads
    assert (await agent.poll()).status is ServerStatus.PRIMARY
    assert await agent.restore_roles(is_primary=True) == (SUPERUSER,)
    assert "peer" not in (lab.data_dir("a") / "pg_hba.conf").read_text()
    assert "theirs someone postgres" in administrators.read_text()
    assert await agent.accepts_connections(1000)


async def test_a_password_changed_in_its_file_counts_in_sessions_that_are_opened_again(lab: Lab) -> None:
    primary = await lab.primary("a")
    secret = lab.settings_of("a").superuser_password_file
    secret.write_text("a new one\n")
    assert SUPERUSER in await primary.restore_roles(is_primary=True)
    somebody = await lab.connect("a", password="a new one")
    await somebody.execute(
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'holdfast_agent'"
    )
    assert (await primary.poll()).status is ServerStatus.PRIMARY


async def test_a_full_disk_keeps_the_agent_out_only_as_long(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    await lab.primary("a")
    agent = await locked_out(lab, "a")

    def full(path: Path, *_: object) -> bool:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), path)

    with monkeypatch.context() as meanwhile:
        meanwhile.setattr(config, "write_if_changed", full)
        with pytest.raises(PostgresError, match="No space left"):
            await agent.restore_roles(is_primary=False)
    assert await agent.restore_roles(is_primary=False) == ()
    assert (await agent.poll()).status is ServerStatus.PRIMARY


async def test_a_line_that_postgresql_does_not_read_is_asked_about_once(lab: Lab) -> None:
    await lab.primary("a")
    (lab.data_dir("a") / "pg_ident.conf").write_text("half a-line\n")
    agent = await locked_out(lab, "a")
    before = lab.server_log("a").count("FATAL")
    with pytest.raises(AgentAuthenticationError, match="check the server log"):
        await agent.restore_roles(is_primary=False)
    assert lab.server_log("a").count("FATAL") - before <= 4


async def test_a_password_that_is_no_text_is_named(lab: Lab) -> None:
    primary = await lab.primary("a")
    lab.settings_of("a").superuser_password_file.write_bytes("müde".encode("latin-1"))
    with pytest.raises(ConfigurationError, match=r"superuser_password_file.*is not UTF-8"):
        await primary.restore_roles(is_primary=True)
    assert (await primary.poll()).status is ServerStatus.PRIMARY
