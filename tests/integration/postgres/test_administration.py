"""Holdfast's connections and objects under role defaults, hardening and maintenance commands."""

import asyncio
import shutil
from contextlib import aclosing

import psutil
import psycopg
import pytest

from holdfast.agent.probes import SqlProbe
from holdfast.core.model.cluster_state import NO_QUORUM, Member, NodeRecord, NodeState
from holdfast.core.model.quoting import quote_literal
from holdfast.core.model.server_view import ServerStatus
from holdfast.postgres.config import REPLICATION_ROLE
from holdfast.postgres.epochs import read_epoch_starts
from holdfast.postgres.schema import HAS_PRIVILEGES_QUERY
from holdfast.postgres.server import Server
from holdfast.postgres.wal.timelines import build_placeholder, format_history_name
from holdfast.system.files import make_directory
from tests.support.postgres.lab import DEADLINE_S, PARAMETERS, Lab, ignore_progress, new_incarnation

pytestmark = pytest.mark.live

DEFAULTS = {
    "default_transaction_read_only": "on", "default_transaction_isolation": "serializable",
    "default_transaction_deferrable": "on", "statement_timeout": "1", "lock_timeout": "1", "idle_session_timeout": "1",
    "idle_in_transaction_session_timeout": "1", "search_path": "trap, pg_catalog", "role": "powerless",
    "client_encoding": "SQL_ASCII", "DateStyle": "German", "bytea_output": "escape", "exit_on_error": "on",
    "standard_conforming_strings": "off", "local_preload_libraries": "missing", "quote_all_identifiers": "on",
}  # fmt: skip
HARDENING = """
CREATE ROLE powerless ROLE holdfast_replication;
CREATE SCHEMA trap;
GRANT USAGE ON SCHEMA trap TO PUBLIC;
CREATE FUNCTION trap.pg_is_in_recovery() RETURNS boolean LANGUAGE sql AS 'SELECT true';
REVOKE ALL ON DATABASE postgres FROM PUBLIC;
REVOKE ALL ON SCHEMA public FROM PUBLIC;
REVOKE SELECT ON ALL TABLES IN SCHEMA pg_catalog FROM PUBLIC;
REVOKE EXECUTE ON FUNCTION pg_control_system, pg_ls_dir(text, boolean, boolean) FROM PUBLIC, holdfast_replication;
CREATE PUBLICATION everything FOR ALL TABLES
"""


async def repair(server: Server) -> None:
    await server.restore_roles(is_primary=True)
    async with asyncio.timeout(DEADLINE_S):
        while await server.repairs.restore_objects():
            pass


async def assert_commits(server: Server, epoch: int) -> None:
    async with asyncio.timeout(DEADLINE_S):
        for commit in (server.write_heartbeat, server.write_quorum_heartbeat):
            before = await server.read_flush_lsn()
            await commit(epoch)
            assert await server.read_flush_lsn() > before
    await server.sample_activity()


@pytest.mark.extended
async def test_failover_rewind_and_clone_ignore_defaults_and_hardening(lab: Lab) -> None:
    for node in "ab":  # the superuser cannot stand in for the replication role
        lab.settings_of(node, hba=("local all all scram-sha-256",))
    old = await lab.primary("a")
    new, _ = await lab.standby("b")
    admin = old.instance.get_session("administrator")
    await admin.fetch(HARDENING)
    for name, value in (DEFAULTS | ({"transaction_timeout": "50"} if lab.installation.major >= 17 else {})).items():
        await admin.fetch(f"ALTER ROLE ALL SET {name} = {value}")
    await repair(old)
    await lab.until_equal(old, new)
    for server in (old, new):
        await server.instance.close_sessions()
    await new.stop_streaming()
    await assert_commits(old, 1)
    await lab.replace(old, new)
    await assert_commits(new, 2)
    assert None not in (await new.sample_activity()).heartbeats
    assert await old.rewind(lab.upstream("b"), await old.find_end_of_wal(), ignore_progress) is not None
    member = Member("a", new_incarnation())
    await old.clone(lab.upstream("b"), member, ignore_progress)
    await lab.join(old, "b", member)


async def test_heartbeat_commits_and_objects_return_after_maintenance(lab: Lab) -> None:
    primary = await lab.primary("a")
    assert await primary.repairs.restore_objects() == []
    starts = await read_epoch_starts(primary.instance)
    async with await lab.connect("a") as admin, admin.transaction():
        await admin.execute("LOCK holdfast.heartbeat, holdfast.epochs")
        await assert_commits(primary, 1)
        await primary.write_epoch_record(1)
    terminate = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'holdfast_agent'"
    for database, statement in (
        ("postgres", "TRUNCATE holdfast.heartbeat, holdfast.epochs"),
        ("postgres", "DROP SCHEMA holdfast CASCADE"),
        ("postgres", f"DROP OWNED BY {REPLICATION_ROLE}; DROP ROLE {REPLICATION_ROLE}"),
        ("postgres", terminate),
        ("template1", f"ALTER DATABASE postgres ALLOW_CONNECTIONS false; {terminate}"),
        ("template1", "DROP DATABASE postgres WITH (FORCE)"),
    ):
        async with await lab.connect("a", dbname=database) as admin:
            await admin.execute(statement.encode())
        await assert_commits(primary, 1)
        await repair(primary)
        assert await lab.execute("a", HAS_PRIVILEGES_QUERY) == [(True,)], statement
        assert await lab.execute("a", "SELECT next_xid::bigint FROM holdfast.epochs") == [(starts[0].next_xid,)]


async def test_promotion_succeeds_with_schema_dropped_and_catalogs_locked(lab: Lab) -> None:
    old = await lab.primary("a")
    new, _ = await lab.standby("b")
    admin = await lab.connect("a")
    await admin.execute("DROP SCHEMA holdfast CASCADE")
    await admin.execute("BEGIN; LOCK pg_authid, pg_database; SELECT pg_switch_wal()")
    await lab.until_equal(old, new)
    await new.stop_streaming()
    await lab.replace(old, new)
    (start,) = await read_epoch_starts(new.instance)
    await repair(new)
    assert await lab.execute("b", "SELECT epoch, next_xid::bigint FROM holdfast.epochs") == [(2, start.next_xid)]
    # Rows from another cluster's dump are ignored, and a new agent does not invent the first xid.
    await lab.execute("b", "UPDATE holdfast.epochs SET divergence_lsn = '0/1'")
    restarted = lab.server("b")
    assert await restarted.adopt()
    await restarted.write_epoch_record(2)
    assert await read_epoch_starts(restarted.instance) == ()


async def test_probe_succeeds_when_login_waits_for_catalog_lock(lab: Lab) -> None:
    await lab.primary("a")
    settings = lab.settings_of("a")
    record = NodeRecord(Member("a", new_incarnation()), NodeState.PRIMARY, 1, settings.host, settings.port, "")
    probe, admin = SqlProbe(settings.replication_password_file), await lab.connect("a")
    try:
        async with asyncio.timeout(DEADLINE_S):
            for catalog in ("pg_authid", "pg_class"):
                assert await probe.check_new_connection(record)
                async with admin.transaction():
                    await admin.execute(f"LOCK {catalog}".encode())
                    assert [await probe.check_new_connection(record) for _ in range(5)] == [True] * 5
    finally:
        await probe.close()


async def test_probe_sees_the_removal_of_the_barrier_while_logins_wait(lab: Lab) -> None:
    primary = await lab.primary("a", quorum=None)
    settings = lab.settings_of("a")
    record = NodeRecord(Member("a", new_incarnation()), NodeState.PRIMARY, 1, settings.host, settings.port, "")
    probe, admin = SqlProbe(settings.replication_password_file), await lab.connect("a")
    try:
        async with asyncio.timeout(DEADLINE_S):
            assert await probe.check_new_connection(record)
            assert probe.unwritable_reason == "has the barrier set"
            await primary.set_quorum(NO_QUORUM)
            async with admin.transaction(force_rollback=True):
                await admin.execute("LOCK pg_authid")
                while probe.unwritable_reason:
                    assert await probe.check_new_connection(record)
    finally:
        await probe.close()


async def test_primary_at_the_barrier_recreates_dropped_slots(lab: Lab) -> None:
    candidate = await lab.primary("a", quorum=None)
    await candidate.ensure_slots(["a", "b"])
    await lab.execute("a", "SELECT pg_drop_replication_slot('holdfast_b')")
    await candidate.repairs.restore_slots()
    assert ("holdfast_b",) in await lab.execute("a", "SELECT slot_name FROM pg_replication_slots")


async def test_new_cluster_has_no_objects_with_system_oids(lab: Lab) -> None:
    await lab.primary("a")
    query = "SELECT min(oid) >= 16384 FROM pg_class WHERE relnamespace = 'holdfast'::regnamespace"
    assert await lab.execute("a", query) == [(True,)]


@pytest.mark.extended
async def test_promoted_clone_keeps_archiving_and_overwrites_no_history_file(lab: Lab) -> None:
    archive = lab.root / "archive"
    command = f"test ! -f {archive}/%f && cp %p {archive}/%f"
    for node in "ab":
        lab.settings_of(node, parameters={**PARAMETERS, "archive_mode": "on", "archive_command": command})
    make_directory(archive, lab.server("a").instance.user)
    old = await lab.primary("a")

    async def promote(server: Server, epoch: int) -> None:
        await server.start(standby=True)
        await lab.until(server, lambda view: view.status is ServerStatus.STANDBY)
        await server.promote(epoch)
        await lab.until(server, lambda view: view.status is ServerStatus.PRIMARY)
        await server.set_quorum(NO_QUORUM)

    for epoch in (2, 4, 5):
        await old.stop("fast", 60_000)
        await promote(old, epoch)
    new = lab.server("b")
    await new.clone(lab.upstream("a"), Member("b", new_incarnation()), ignore_progress)
    await old.stop("fast", 60_000)
    # Simulate the file that an abandoned promotion leaves in the archive.
    shutil.copy(archive / format_history_name(5), archive / format_history_name(6))
    await promote(new, 8)
    wal = lab.data_dir("b") / "pg_wal"
    for name in map(format_history_name, range(2, 6)):
        assert (wal / name).read_bytes() == (archive / name).read_bytes()
        assert not (wal / "archive_status" / f"{name}.ready").exists()
    await new.write_epoch_record(8)
    ((segment,),) = await lab.execute("b", "SELECT pg_walfile_name(pg_switch_wal() - 1)")
    async with asyncio.timeout(DEADLINE_S):
        while not (archive / segment).exists():
            await new.repairs.unblock_archiver()
            await asyncio.sleep(0.05)
    assert (archive / format_history_name(7)).read_text() == build_placeholder(7)
    assert (archive / format_history_name(8)).exists()


async def test_cancelled_probe_of_frozen_server_ends_without_contacting_it(lab: Lab) -> None:
    primary = await lab.primary("a")
    settings = lab.settings_of("a")
    record = NodeRecord(Member("a", new_incarnation()), NodeState.PRIMARY, 1, settings.host, settings.port, "")
    probe = SqlProbe(settings.replication_password_file)
    assert await probe.check_new_connection(record)
    rows = await lab.execute("a", "SELECT pid FROM pg_stat_activity WHERE application_name = 'holdfast_probe'")
    frozen = [psutil.Process(pid) for pid in (primary.pid, *(pid for (pid,) in rows))]
    try:
        for process in frozen:
            process.suspend()
        check = asyncio.create_task(probe.check_existing_connection(record))
        await asyncio.sleep(0)
        check.cancel()
        for _ in range(20):  # iterations of the event loop, so that the test does not depend on time
            await asyncio.sleep(0)
        assert check.cancelled()
    finally:
        for process in frozen:
            process.resume()
        await probe.close()


async def test_routine_statements_are_neither_logged_nor_tracked(lab: Lab) -> None:
    primary = await lab.primary("a", parameters={"log_statement": "all"})
    await primary.instance.get_session("test").fetch("ALTER ROLE holdfast_replication RESET ALL")
    await repair(primary)
    await assert_commits(primary, 1)
    await primary.poll()
    settings = await lab.execute("a", "SELECT rolconfig FROM pg_roles WHERE rolname = 'holdfast_replication'")
    assert settings == [(["log_statement=mod", "pg_stat_statements.track=none"],)]
    await lab.until_log("a", "SELECT rolconfig")
    assert "holdfast.heartbeat" not in lab.server_log("a")
    assert "pg_stat_get_activity" not in lab.server_log("a")


async def test_operations_of_the_agent_are_logged(lab: Lab) -> None:
    primary = await lab.primary("a", parameters={"log_statement": "ddl"})
    async with aclosing(primary.instance.new_session()) as session:
        await session.fetch("CREATE ROLE audited")
    await lab.until_log("a", "statement: CREATE ROLE audited")


@pytest.mark.skipif(psycopg.pq.version() < 180_000, reason="libpq does not accept SCRAM keys")
async def test_probe_uses_known_keys_until_the_salt_changes(lab: Lab) -> None:
    primary = await lab.primary("a")
    settings = lab.settings_of("a")
    record = NodeRecord(Member("a", new_incarnation()), NodeState.PRIMARY, 1, settings.host, settings.port, "")
    password = settings.replication_password_file.read_text().strip()
    probe = SqlProbe(settings.replication_password_file, None, primary.roles.get_keys)
    try:
        await primary.restore_roles(is_primary=True)
        assert primary.roles.get_keys("holdfast_replication", "another") is None
        for failures in (0, 1, 1):
            assert await probe.check_new_connection(record)
            assert await probe.check_existing_connection(record)
            if failures:
                await lab.until_log("a", "authentication failed")
            assert lab.server_log("a").count("authentication failed") == failures
            await lab.execute("a", f"ALTER ROLE holdfast_replication PASSWORD {quote_literal(password)}")
    finally:
        await probe.close()
