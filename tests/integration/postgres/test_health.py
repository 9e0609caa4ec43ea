"""Health samples of real servers, evaluated by the checks."""

import asyncio
import itertools

import psutil
import pytest

from holdfast.core.config.thresholds import Thresholds
from holdfast.ha.health_checks import HealthChecks
from holdfast.postgres.config import REPLICATION_ROLE
from holdfast.postgres.exemption import exempt
from holdfast.postgres.health import sample_health
from holdfast.postgres.server import Server
from tests.support.ha.builders import TIMEOUTS, observation
from tests.support.postgres.lab import Lab

pytestmark = pytest.mark.live


async def wait_for_codes(server: Server, *expected: str) -> None:
    """Sample until the checks report exactly these codes. Each sample counts as five seconds."""
    checks = HealthChecks(TIMEOUTS, Thresholds())
    for step in itertools.count():
        sample = await server.sample_health()
        codes = tuple(finding.code for finding in checks.check_server(step * 5000, observation(), sample))
        if codes == expected and step >= 2:
            return
        assert step < 600, (codes, sample)
        await asyncio.sleep(0.03)


async def set_parameter(lab: Lab, node: str, name: str, value: str) -> None:
    await lab.execute(node, f"ALTER SYSTEM SET {name} = '{value}'")
    await lab.execute(node, "SELECT pg_reload_conf()")


async def test_archiver_and_configuration_faults_are_detected_and_clear(lab: Lab) -> None:
    command = "while test -e hangs; do sleep 0.05; done; test ! -e fails"
    server = await lab.primary(parameters={"archive_mode": "on", "archive_command": command})
    for trigger, code in (("hangs", "archiver_stalled"), ("fails", "archiver_failing")):
        (lab.data_dir("a") / trigger).touch()
        await lab.execute("a", f"CREATE TABLE {trigger} (); SELECT pg_switch_wal()")
        await wait_for_codes(server, code)
        (lab.data_dir("a") / trigger).unlink()
        await lab.execute("a", f"DROP TABLE {trigger}; SELECT pg_switch_wal()")
        await wait_for_codes(server)
    await set_parameter(lab, "a", "max_files_per_process", "500")  # a pending restart is not an error
    await wait_for_codes(server)
    with (lab.data_dir("a") / "postgresql.conf").open("a") as file:
        file.write("no_such_parameter = 1\n")
    await wait_for_codes(server, "configuration_invalid")


async def test_conflict_stopped_postmaster_and_apply_delay_are_detected(lab: Lab) -> None:
    primary = await lab.primary()
    await lab.execute("a", "CREATE TABLE contended ()")
    standby, _ = await lab.standby("b", parameters={"max_standby_streaming_delay": "-1"})
    await lab.until_equal(primary, standby)
    async with await lab.connect("b") as reader:
        await reader.execute("BEGIN; SELECT FROM contended")
        await lab.execute("a", "DROP TABLE contended")
        await wait_for_codes(standby, "replay_conflict")
    await wait_for_codes(standby)
    postmaster = psutil.Process(int((lab.data_dir("b") / "postmaster.pid").read_text().split()[0]))
    postmaster.suspend()
    try:
        await wait_for_codes(standby, "process_stopped")
    finally:
        postmaster.resume()
    await set_parameter(lab, "b", "recovery_min_apply_delay", "5min")
    await wait_for_codes(standby, "replay_delayed")


async def test_activity_marker_changes_with_writes_and_reloads_but_not_with_heartbeats(lab: Lab) -> None:
    server = await lab.primary(parameters={"autovacuum": "off"})

    async def read_marker(other_than: object = None) -> object:
        while (marker := (await server.poll()).activity_marker) in (None, other_than):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        return marker

    async with asyncio.timeout(60):
        before = None
        while before != (before := await read_marker()):  # until the sessions of the set-up have ended
            await server.write_heartbeat(1)
        # The agent's sessions are as invisible as one that ends between two polls.
        for statement in ("CREATE TABLE public.written ()", "SELECT pg_reload_conf()"):
            await server.instance.get_session("test").fetch(exempt(statement))
            before = await read_marker(other_than=before)
    async with await lab.connect("a") as client:
        await client.execute("BEGIN; SELECT pg_sleep(0.25)")
        assert (await server.poll()).activity_marker is None


async def test_sample_quotes_the_errors_of_the_archiver_and_the_walreceiver(lab: Lab) -> None:
    primary = await lab.primary(parameters={"archive_mode": "on", "archive_command": "exit 7"})
    await lab.execute("a", "CREATE TABLE t (); SELECT pg_switch_wal()")
    await lab.until_log("a", "archive command failed")
    assert (await sample_health(primary.instance)).archiver_error == "archive command failed with exit code 7"
    standby, _ = await lab.standby("b")
    await lab.execute("a", f"ALTER ROLE {REPLICATION_ROLE} NOLOGIN")
    await lab.execute("a", "SELECT pg_terminate_backend(pid) FROM pg_stat_replication")
    await lab.until_log("b", "not permitted to log in")
    while (error := (await sample_health(standby.instance)).receiver_error) is None:
        pass  # a walreceiver is making another attempt
    assert "not permitted to log in" in error
    await lab.execute("a", f"ALTER ROLE {REPLICATION_ROLE} LOGIN")
    await lab.execute("a", "SET synchronous_commit = local; CREATE TABLE later ()")
    while not await lab.execute("b", "SELECT 1 FROM pg_class WHERE relname = 'later'"):
        pass
    await lab.execute("b", "ALTER SYSTEM SET primary_conninfo = ''")
    await lab.execute("b", "SELECT pg_reload_conf()")
    while await lab.execute("b", "SELECT 1 FROM pg_stat_activity WHERE backend_type = 'walreceiver'"):
        pass
    assert (await sample_health(standby.instance)).receiver_error is None  # that error is outdated
