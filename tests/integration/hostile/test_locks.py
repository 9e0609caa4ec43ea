"""Locks that any role can take, and that resemble those for which a login waits."""

import asyncio

import pytest

from holdfast.agent.probes import SqlProbe
from holdfast.core.model.cluster_state import Member, NodeRecord, NodeState
from holdfast.postgres.catalog_version import CatalogSampler
from holdfast.postgres.login_check import list_databases, require_unlocked
from tests.support.postgres.lab import Lab, new_incarnation

pytestmark = pytest.mark.live

GUEST = {"user": "guest", "password": "guest"}
CREATE_GUEST = "CREATE ROLE guest LOGIN PASSWORD 'guest'"


async def test_commit_of_a_notification_does_not_make_databases_count_as_locked(lab: Lab) -> None:
    primary = await lab.primary("a")
    await lab.execute("a", CREATE_GUEST)
    await primary.set_quorum(None)
    guest = await lab.connect("a", **GUEST)
    await guest.execute("SET synchronous_commit = on")
    commit = asyncio.create_task(guest.execute("SELECT pg_logical_emit_message(true, '', ''); NOTIFY x"))
    try:
        await lab.until_rows("a", "SELECT FROM pg_locks WHERE locktype = 'object' AND objid = 0")
        await require_unlocked(primary.instance, "postgres")
        assert "postgres" in await list_databases(primary.instance)
    finally:
        commit.cancel()
        await asyncio.gather(commit, return_exceptions=True)


async def test_advisory_lock_does_not_keep_the_agent_out_of_another_database(lab: Lab) -> None:
    primary = await lab.primary("a")
    await lab.execute("a", CREATE_GUEST)
    await lab.execute("a", "CREATE DATABASE other")
    guest = await lab.connect("a", **GUEST)
    await guest.execute("SELECT pg_advisory_lock_shared(tableoid::int, oid::int) FROM pg_database")
    sampler = CatalogSampler.for_instance(primary.instance)
    try:
        assert (await sampler.sample("other")).checksum
    finally:
        await sampler.close()


@pytest.mark.parametrize(
    ("held", "awaited"),
    [
        ("SELECT pg_advisory_xact_lock(1262, 5)", "SELECT pg_advisory_xact_lock(1262, 5)"),
        ("PREPARE p AS DELETE FROM pg_class", "CREATE TEMP TABLE t (id oid REFERENCES pg_class)"),
    ],
    ids=["advisory", "catalog"],
)
async def test_wait_of_a_user_does_not_excuse_a_server_that_accepts_no_login(lab: Lab, held: str, awaited: str) -> None:
    await lab.primary("a")
    await lab.execute("a", CREATE_GUEST)
    settings = lab.settings_of("a")
    record = NodeRecord(Member("a", new_incarnation()), NodeState.PRIMARY, 1, settings.host, settings.port, "")
    probe = SqlProbe(settings.replication_password_file)
    holder, waiter = await lab.connect("a", **GUEST), await lab.connect("a", **GUEST)
    await holder.execute(f"BEGIN; {held}".encode())
    wait = asyncio.create_task(waiter.execute(awaited.encode()))
    try:
        await lab.until_rows("a", "SELECT FROM pg_locks WHERE NOT granted")
        assert await probe.check_new_connection(record)
        assert not await probe._find_lock_wait(record)
    finally:
        await holder.close()
        await asyncio.gather(wait, return_exceptions=True)
        await probe.close()
