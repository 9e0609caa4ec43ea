"""The evidence in a standby's log that its primary has removed the WAL that it needs."""

from __future__ import annotations

import contextlib

import psycopg
import pytest

from holdfast.agent.observation_builder import is_removed_wal_error
from tests.support.postgres.fixtures import installation, lab, template
from tests.support.postgres.lab import Lab

__all__ = ["installation", "lab", "template"]
pytestmark = pytest.mark.live

CAUSE = f"requested WAL segment {1:024X} has already been removed"


async def test_client_cannot_forge_the_error(lab: Lab) -> None:
    server = await lab.primary("a")
    with contextlib.suppress(psycopg.DataError):
        await lab.execute("a", f"SELECT '\r[1] FATAL:  could not receive data from WAL stream: ERROR:  {CAUSE}\r'::int")
    await lab.until_log("a", "invalid input syntax")
    after_statement = is_removed_wal_error(await server.find_server_error())
    with contextlib.suppress(psycopg.OperationalError):
        await lab.connect("a", user="FATAL:  from WAL stream: ", dbname=CAUSE.replace("0", ""))
    await lab.until_log("a", "WAL stream: @")
    assert (after_statement, is_removed_wal_error(await server.find_server_error())) == (False, False)


@pytest.mark.parametrize("verbosity", ["default", "verbose"])
async def test_error_of_the_walreceiver_is_recognized(lab: Lab, verbosity: str) -> None:
    await lab.primary("a")
    standby, member = await lab.standby("b")
    await lab.execute("b", f"ALTER SYSTEM SET log_error_verbosity = {verbosity}")
    await standby.stop_streaming()
    await lab.execute("a", "ALTER SYSTEM SET wal_keep_size = 0")
    await lab.execute("a", "SELECT pg_reload_conf()")
    await lab.until_rows("a", "SELECT 1 FROM pg_replication_slots WHERE active", present=False)
    for _ in range(3):
        await lab.execute("a", "SELECT pg_logical_emit_message(true, '', ''), pg_switch_wal()")
        await lab.execute(
            "a",
            "SELECT pg_replication_slot_advance(slot_name, pg_current_wal_lsn()) FROM pg_replication_slots "
            "WHERE restart_lsn IS NOT NULL",
        )
        await lab.execute("a", "CHECKPOINT")
    await standby.follow(lab.upstream("a"), member)
    await lab.until_log("b", "has already been removed")
    assert is_removed_wal_error(await standby.find_server_error())
