"""One server that is started, promoted or reconfigured without its agent."""

import asyncio
import contextlib
import os
import signal
import subprocess

import psutil
import pytest

from holdfast.core.model.cluster_state import NO_QUORUM, Member
from holdfast.core.model.errors import PostgresError
from holdfast.core.model.lost_transactions import LostTransactionReport
from holdfast.core.model.server_view import ServerStatus
from holdfast.postgres.config import BARRIER
from holdfast.postgres.process import find_server_processes
from holdfast.postgres.programs import build_user_arguments, run_program
from holdfast.postgres.recovery_parameters import RECOVERY_PARAMETERS
from holdfast.postgres.server import Server
from holdfast.system.account import resolve_os_user
from tests.support.postgres.lab import DEADLINE_S, Lab, accepts_connections, ignore_progress, new_incarnation

pytestmark = pytest.mark.live


async def start_externally(lab: Lab, node: str, options: str = "") -> None:
    command = ["pg_ctl", "start", "-D", str(lab.data_dir(node)), "-l", "/dev/null", "-o", options]
    outcome = await run_program(lab.installation, command, resolve_os_user(None))
    assert outcome.status == 0, outcome.combined_output


async def restart(lab: Lab, primary: Server) -> None:
    await primary.stop("fast", 60_000)
    await primary.start(standby=False)
    await lab.until(primary, lambda view: view.status is ServerStatus.PRIMARY)
    await primary.set_quorum(NO_QUORUM)


@pytest.mark.extended
async def test_standby_follows_raised_and_lowered_recovery_parameters(lab: Lab) -> None:
    primary = await lab.primary("a")
    standby, member = await lab.standby("b")
    for name in RECOVERY_PARAMETERS:
        await lab.execute("a", f"ALTER SYSTEM SET {name} = {310 if name == 'max_connections' else 70}")
    await restart(lab, primary)
    view = await lab.until(standby, lambda view: view.restart_reason is not None)
    assert "max_connections = 310" in str(view.restart_reason)
    await standby.stop("fast", 60_000)
    await lab.join(standby, "a", member)
    await lab.until_equal(primary, standby)
    assert len(await standby.repairs.check_parameters()) == len(RECOVERY_PARAMETERS)

    await lab.execute("a", "ALTER SYSTEM RESET ALL")
    await restart(lab, primary)
    await lab.until_equal(primary, standby)
    await lab.execute("a", "CHECKPOINT")
    await lab.until_equal(primary, standby)
    await standby.stop("fast", 60_000)
    await lab.join(standby, "a", member)
    assert await standby.repairs.check_parameters() == []


@pytest.mark.extended
async def test_rewind_and_salvage_work_across_parameter_changes(lab: Lab) -> None:
    old = await lab.primary("a")
    await lab.execute("a", "CREATE TABLE t (i int PRIMARY KEY)")
    await lab.execute("a", "ALTER SYSTEM SET max_connections = 310")
    await restart(lab, old)
    await lab.execute("a", "ALTER SYSTEM RESET ALL")  # lower than the control file from now on
    new = lab.server("b")
    member = Member("b", new_incarnation())
    await new.clone(lab.upstream("a"), member, ignore_progress)
    await lab.join(new, "a", member)
    await lab.until_equal(old, new)
    await new.stop_streaming()
    await lab.execute("a", "INSERT INTO t VALUES (1)")
    await lab.replace(old, new)
    for value in ("330", "DEFAULT"):  # the peak is in the WAL, but in neither control file
        await lab.execute("b", f"ALTER SYSTEM SET max_connections = {value}")
        await restart(lab, new)
    lost = await old.rewind(lab.upstream("b"), await old.find_end_of_wal(), ignore_progress)
    assert isinstance(lost, LostTransactionReport)
    assert lost.salvage is not None
    assert (lost.salvage.rows, lost.salvage.is_complete) == (1, True)
    with contextlib.suppress(PostgresError):
        await old.start(standby=True)
    await lab.until(old, lambda view: view.status is ServerStatus.STOPPED)
    assert "the next start uses the primary's value" in str(old.find_exit_error())
    await lab.join(old, "b", Member("a", new_incarnation()))


async def test_external_start_after_the_wal_end_was_read_acknowledges_nothing(lab: Lab) -> None:
    primary = await lab.primary("a")
    await primary.stop("fast", 60_000)
    await primary.find_end_of_wal()
    await start_externally(lab, "a", f"-p {lab.settings_of('a').port} -c work_mem=8MB")
    assert await primary.adopt()
    view = await lab.until(primary, lambda view: view.status is ServerStatus.PRIMARY)
    assert (view.synchronous_standby_names, view.restart_reason) == (BARRIER, None)


async def test_options_that_override_managed_settings_require_a_restart(lab: Lab) -> None:
    primary = await lab.primary("a")
    hba = lab.data_dir("a") / "other_hba.conf"
    hba.write_text("local all all trust\n")
    await primary.stop("fast", 60_000)
    await start_externally(lab, "a", f"-F -c synchronous_standby_names= -c hba_file={hba}")
    assert await primary.adopt()
    view = await lab.until(primary, lambda view: view.restart_reason is not None)
    for name in ("fsync", "synchronous_standby_names", "hba_file"):
        assert name in str(view.restart_reason)


async def test_server_started_under_the_name_postmaster_is_adopted_and_killed(lab: Lab) -> None:
    primary = await lab.primary("a")
    running = psutil.Process(primary.pid)  # the installation may consist of wrappers that select libraries
    program, loaded = running.exe(), {os.path.dirname(m.path) for m in running.memory_maps() if ".so" in m.path}
    libraries = {"LD_LIBRARY_PATH": ":".join(sorted(loaded))}
    await primary.stop("fast", 60_000)
    link = lab.root / "postmaster"
    link.symlink_to(program)
    command = [str(link), "-D", str(lab.data_dir("a"))]
    process = await asyncio.create_subprocess_exec(
        *command, stderr=subprocess.DEVNULL, env=os.environ | libraries, **build_user_arguments(resolve_os_user(None))
    )
    try:
        async with asyncio.timeout(DEADLINE_S):
            while not await primary.adopt():  # noqa: ASYNC110 - polls an external process
                await asyncio.sleep(0.01)
        await primary.kill()
        assert await process.wait() < 0
    finally:
        if process.returncode is None:
            process.terminate()
            await process.wait()


async def test_postmaster_started_during_a_repair_is_killed(lab: Lab) -> None:
    primary = await lab.primary("a")
    await primary.stop("fast", 60_000)
    await start_externally(lab, "a")
    async with asyncio.timeout(DEADLINE_S), primary.instance.prevent_postmaster_start() as killed:
        while find_server_processes(lab.data_dir("a")):  # noqa: ASYNC110 - polls an external process
            await asyncio.sleep(0.01)
    assert len(killed) == 1


async def test_standby_promoted_externally_is_recognized_until_it_is_rewound(lab: Lab) -> None:
    await lab.primary("a")
    standby, member = await lab.standby("b")
    await lab.execute("b", "SELECT pg_promote()")
    assert (await lab.until(standby, lambda view: view.status is ServerStatus.PRIMARY)).promoted_externally
    await standby.stop("immediate", 5000)
    (lab.data_dir("b") / "standby.signal").touch()
    agent = lab.server("b")
    assert (await agent.poll()).promoted_externally
    await agent.rewind(lab.upstream("a"), await agent.find_end_of_wal(), ignore_progress)
    assert not (await agent.poll()).promoted_externally
    await lab.join(agent, "a", member)


async def test_standby_started_without_its_signal_file_is_cloned(lab: Lab) -> None:
    await lab.primary("a")
    standby, member = await lab.standby("b")
    await standby.stop("fast", 60_000)
    (lab.data_dir("b") / "standby.signal").unlink()
    assert not (await standby.poll()).promoted_externally
    await start_externally(lab, "b")
    await standby.kill()
    assert (await standby.poll()).promoted_externally
    with pytest.raises(PostgresError, match=r"promoted outside Holdfast .* a clone is needed"):
        await standby.rewind(lab.upstream("a"), await standby.find_end_of_wal(), ignore_progress)
    await standby.clone(lab.upstream("a"), member, ignore_progress)
    assert not (await standby.poll()).promoted_externally


async def test_alter_system_cannot_redirect_a_standby_but_can_enable_logical_decoding(lab: Lab) -> None:
    await lab.primary("a")
    standby, member = await lab.standby("b")
    for statement in ("SET primary_conninfo = 'host=127.0.0.1 port=1'", "SET wal_level = logical"):
        await lab.execute("b", f"ALTER SYSTEM {statement}")
    await lab.execute("b", "SELECT pg_reload_conf()")
    await lab.until(standby, lambda view: view.upstream_host == "127.0.0.1:1")
    await standby.follow(lab.upstream("a"), member)
    await lab.until(standby, lambda view: view.streaming and view.upstream_host != "127.0.0.1:1")
    await lab.execute("b", "ALTER SYSTEM SET primary_slot_name = 'another'")
    await lab.execute("b", "SELECT pg_reload_conf()")
    await lab.until(standby, lambda view: not view.uses_own_slot)
    await standby.follow(lab.upstream("a"), member)
    await lab.until(standby, lambda view: view.streaming and view.uses_own_slot)
    assert "wal_level" in (lab.data_dir("b") / "postgresql.auto.conf").read_text()


async def test_replaced_hba_file_gets_holdfast_rules_back_and_keeps_the_operator_rules(lab: Lab) -> None:
    primary = await lab.primary("a")
    assert [await primary.repairs.check_hba() for _ in range(2)] == [False, False]
    hba, hardened = lab.data_dir("a") / "pg_hba.conf", "host all all all reject\n"
    admin = await lab.connect("a")
    hba.write_text(hardened)
    await admin.execute("SELECT pg_reload_conf()")
    await lab.until_log("a", "received SIGHUP")
    assert not await accepts_connections(primary, 5000)
    assert [await primary.repairs.check_hba() for _ in range(3)] == [False, True, True]
    await lab.standby("b")
    assert await accepts_connections(primary, 5000)
    assert hba.read_text().endswith(hardened)


async def test_smart_shutdown_requires_a_restart(lab: Lab) -> None:
    primary = await lab.primary("a")
    assert primary.pid is not None
    os.kill(primary.pid, signal.SIGTERM)
    await lab.until_log("a", "received smart shutdown request")
    async with asyncio.timeout(DEADLINE_S):
        while (reason := (await primary.poll()).restart_reason) is None:
            await primary.repairs.check_shutdown()
    assert "smart shutdown" in reason
    await restart(lab, primary)
    assert (await primary.poll()).restart_reason is None
