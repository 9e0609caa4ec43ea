"""Restoring login for Holdfast's roles, using the passwords in its password files."""

import errno
import os
from pathlib import Path

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from holdfast.core.model.errors import ConfigurationError, PostgresError
from holdfast.core.model.server_view import ServerStatus
from holdfast.postgres import config
from holdfast.postgres.config import REPLICATION_ROLE
from holdfast.postgres.role_repair import SUPERUSER
from holdfast.postgres.server import Server
from holdfast.postgres.session import AgentAuthenticationError
from tests.support.postgres.lab import PASSWORD, Lab, accepts_connections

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
async def test_locked_out_roles_are_restored(lab: Lab, change: str) -> None:
    primary = await lab.primary("a")
    assert await primary.restore_roles(is_primary=True) == ()
    admin = await lab.connect("a")
    for role in (SUPERUSER, REPLICATION_ROLE):
        await admin.execute(change.format(role).encode())
    assert sorted(await primary.restore_roles(is_primary=True)) == [REPLICATION_ROLE, SUPERUSER]
    assert await primary.restore_roles(is_primary=True) == ()
    for role in (SUPERUSER, REPLICATION_ROLE):
        settings = lab.settings_of("a")
        conninfo = make_conninfo(
            host=settings.host, port=settings.port, user=role, password=PASSWORD, dbname="postgres"
        )
        async with await psycopg.AsyncConnection.connect(conninfo) as connection:
            assert connection.info.user == role
    assert "SCRAM-SHA-256$" not in lab.server_log("a")


async def make_locked_out_agent(lab: Lab, node: str) -> Server:
    """Change the superuser's password and return a new agent that cannot log in."""
    async with await lab.connect(node) as admin:
        await admin.execute("ALTER ROLE postgres PASSWORD 'another one'")
    agent = lab.server(node)
    assert await agent.adopt()
    assert (await agent.poll()).status is ServerStatus.UNRESPONSIVE
    return agent


async def test_agent_without_session_regains_access(lab: Lab) -> None:
    await lab.primary("a")
    ident_file = lab.data_dir("a") / "pg_ident.conf"
    ident_file.write_text("theirs someone postgres\n")
    agent = await make_locked_out_agent(lab, "a")
    assert await agent.restore_roles(is_primary=False) == ()  # the agent does not know the server's role yet
    assert (await agent.poll()).status is ServerStatus.PRIMARY
    assert await agent.restore_roles(is_primary=True) == (SUPERUSER,)
    assert "peer" not in (lab.data_dir("a") / "pg_hba.conf").read_text()
    assert "theirs someone postgres" in ident_file.read_text()
    assert await accepts_connections(agent, 1000)


async def test_changed_password_file_is_used_on_reconnect(lab: Lab) -> None:
    primary = await lab.primary("a")
    secret = lab.settings_of("a").superuser_password_file
    secret.write_text("a new one\n")
    assert SUPERUSER in await primary.restore_roles(is_primary=True)
    admin = await lab.connect("a", password="a new one")
    await admin.execute(
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'holdfast_agent'"
    )
    assert (await primary.poll()).status is ServerStatus.PRIMARY


async def test_standby_reconnects_with_a_rotated_replication_password(lab: Lab) -> None:
    for node in "ab":
        (lab.root / f"{node}.password").write_text(PASSWORD)
        lab.settings_of(node, replication_password_file=lab.root / f"{node}.password")
    primary = await lab.primary("a")
    standby, _ = await lab.standby("b")
    for node, server, restored in (("b", standby, ()), ("a", primary, (REPLICATION_ROLE,))):
        (lab.root / f"{node}.password").write_text("rotated")
        assert await server.restore_roles(is_primary=server is primary) == restored
    await lab.execute("a", "SELECT pg_terminate_backend(pid, 60000) FROM pg_stat_replication")
    await lab.execute("a", "CREATE TABLE rotated ()")
    await lab.until_equal(primary, standby)
    await standby.stop_streaming()
    (lab.root / "b.password").write_text("again")
    await standby.restore_roles(is_primary=False)
    assert not standby.instance.layout.passfile.exists()


async def test_agent_regains_access_once_disk_has_space(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    await lab.primary("a")
    agent = await make_locked_out_agent(lab, "a")

    def full(path: Path, *_: object) -> bool:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), path)

    with monkeypatch.context() as patch:
        patch.setattr(config, "write_if_changed", full)
        with pytest.raises(PostgresError, match="No space left"):
            await agent.restore_roles(is_primary=False)
    assert await agent.restore_roles(is_primary=False) == ()
    assert (await agent.poll()).status is ServerStatus.PRIMARY


async def test_invalid_ident_file_fails_after_few_login_attempts(lab: Lab) -> None:
    await lab.primary("a")
    (lab.data_dir("a") / "pg_ident.conf").write_text("half a-line\n")
    agent = await make_locked_out_agent(lab, "a")
    before = lab.server_log("a").count("FATAL")
    with pytest.raises(AgentAuthenticationError, match="check the server log"):
        await agent.restore_roles(is_primary=False)
    assert lab.server_log("a").count("FATAL") - before <= 4


async def test_non_utf8_password_file_is_rejected(lab: Lab) -> None:
    primary = await lab.primary("a")
    lab.settings_of("a").superuser_password_file.write_bytes("müde".encode("latin-1"))
    with pytest.raises(ConfigurationError, match=r"superuser_password_file.*is not UTF-8"):
        await primary.restore_roles(is_primary=True)
    assert (await primary.poll()).status is ServerStatus.PRIMARY
