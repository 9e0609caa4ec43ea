"""Starting, adopting, monitoring and killing the postmaster and its children."""

import asyncio
import contextlib
import itertools
import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import psycopg
import pytest
from pydantic import ValidationError

from holdfast.accounting.queries import read_next_xid
from holdfast.core.config.settings import PostgresSettings
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError, PostgresError
from holdfast.core.model.server_view import ServerStatus
from holdfast.postgres import process, startup_sync
from holdfast.postgres.client_sessions import list_client_sessions
from holdfast.postgres.config import BARRIER
from holdfast.postgres.process import PidFile, Postmaster, find_server_processes, read_child_titles
from holdfast.system.disk import DiskTimeoutError
from tests.support.postgres.lab import DEADLINE_S, PARAMETERS, Lab, accepts_connections

pytestmark = pytest.mark.live

STARTER = """
import asyncio, sys, time
from collections.abc import Iterator
from pathlib import Path
from holdfast.core.config.settings import PostgresSettings
from holdfast.core.config.timeouts import Timeouts
from holdfast.postgres.installation import find_installation
from holdfast.postgres.server import Server

async def main():
    settings = PostgresSettings.model_validate_json(sys.argv[1])
    server = Server(settings, "a", find_installation(Path(sys.argv[2])), Timeouts(), Path(sys.argv[3]))
    await server.start(standby=False)
    print(server.pid, flush=True)
    await asyncio.sleep(3600)

asyncio.run(main())
"""


async def test_kill_terminates_all_server_processes(lab: Lab) -> None:
    primary = await lab.primary("a")
    standby, _ = await lab.standby("b")
    sessions = [await lab.connect("a") for _ in range(5)]
    writers = [asyncio.create_task(s.execute("SELECT pg_sleep(3600)")) for s in sessions]
    assert primary.pid is not None
    assert len(find_server_processes(lab.data_dir("a"))) > 8
    await primary.kill()
    assert find_server_processes(lab.data_dir("a")) == []
    assert primary.exited.is_set()
    assert primary.pid is None
    assert (await primary.poll()).status is ServerStatus.STOPPED
    assert find_server_processes(lab.data_dir("b")) != []
    results = await asyncio.gather(*writers, return_exceptions=True)
    assert all(isinstance(r, psycopg.OperationalError) for r in results)
    await primary.kill()
    await standby.kill()


@pytest.mark.parametrize("configured", [None, "fsync"])
async def test_crash_recovery_of_many_files_uses_syncfs_by_default(
    lab: Lab, monkeypatch: pytest.MonkeyPatch, configured: str | None
) -> None:
    monkeypatch.setattr(startup_sync, "is_syncfs_durable", lambda *_: True)
    parameters = {"recovery_init_sync_method": configured} if configured else {}
    primary = await lab.primary("a", parameters=PARAMETERS | parameters)
    assert await lab.execute("a", "SHOW recovery_init_sync_method") == [("fsync",)]
    await primary.kill()
    monkeypatch.setattr(startup_sync, "MIN_SYNCFS_FILES", 100)
    await primary.start(standby=False)
    await lab.until(primary, lambda view: view.status is ServerStatus.PRIMARY)
    assert await lab.execute("a", "SHOW recovery_init_sync_method") == [(configured or "syncfs",)]


async def test_start_kills_orphans_of_frozen_postmaster(lab: Lab) -> None:
    primary = await lab.primary("a")
    assert primary.pid is not None
    backend = await lab.connect("a")
    os.kill(primary.pid, signal.SIGSTOP)
    assert not await accepts_connections(primary, 300)
    with pytest.raises(PostgresError, match="did not stop"):
        await primary.stop("fast", 50, escalate=False)
    os.kill(backend.info.backend_pid, signal.SIGSTOP)
    os.kill(primary.pid, signal.SIGKILL)
    await primary.exited.wait()
    assert find_server_processes(lab.data_dir("a")) != []
    await primary.start(standby=False)  # kills the suspended orphan first
    await lab.until(primary, lambda v: v.status is ServerStatus.PRIMARY)
    assert backend.info.backend_pid not in [p.pid for p in find_server_processes(lab.data_dir("a"))]


async def test_shutdown_timeout_counts_only_while_checkpointer_is_idle(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    primary = await lab.primary("a")
    assert primary.pid is not None
    assert process.read_checkpointer_activity(primary.pid) is None  # no shutdown checkpoint while backends exist
    titles = {pid: title for pid, title in read_child_titles(primary.pid).items() if "checkpointer" in title}
    monkeypatch.setattr(process, "read_child_titles", lambda pid: titles)
    before = process.read_checkpointer_activity(primary.pid)
    await primary.checkpoint()
    assert process.read_checkpointer_activity(primary.pid) not in (None, before)
    samples = itertools.chain(range(30), itertools.repeat(29))  # three times the timeout
    monkeypatch.setattr(process, "read_checkpointer_activity", lambda pid: (next(samples), 0))
    reports: list[None] = []
    os.kill(primary.pid, signal.SIGSTOP)
    await primary.stop("fast", 50, on_progress=lambda: reports.append(None))
    assert (len(reports), find_server_processes(lab.data_dir("a"))) == (29, [])


async def test_switchover_stop_is_limited_despite_progress(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    primary = await lab.primary("a")
    assert primary.pid is not None
    primary.instance.timeouts = primary.instance.timeouts.model_copy(update={"hold_timeout_ms": 400})
    samples = itertools.count()
    monkeypatch.setattr(process, "read_checkpointer_activity", lambda pid: (next(samples), 0))
    os.kill(primary.pid, signal.SIGSTOP)
    async with asyncio.timeout(DEADLINE_S):
        await primary.stop_writing(50, lambda: None)
    assert find_server_processes(lab.data_dir("a")) == []


async def test_primary_counts_as_stopped_while_its_archiver_finishes(lab: Lab) -> None:
    """The standby must get an asynchronous commit, and the next start must not cut the archiver short."""
    release = lab.root / "release"
    command = f"until test -e {release}; do sleep 0.02; done"
    primary = await lab.primary("a", parameters={**PARAMETERS, "archive_mode": "on", "archive_command": command})
    standby, _ = await lab.standby("b")
    await lab.execute("a", "SET synchronous_commit = off; CREATE TABLE t AS SELECT 1 AS i")
    await primary.stop_writing(600_000, lambda: None)
    view = await primary.poll()
    assert (view.status, view.is_exiting, await primary.adopt()) == (ServerStatus.STOPPED, True, False)
    end = await primary.find_end_of_wal()
    await lab.until(standby, lambda v: v.replay_lsn == end.lsn)
    assert await lab.execute("b", "SELECT i FROM t") == [(1,)]
    postmaster = primary.instance.postmaster
    start = asyncio.create_task(primary.start(standby=True))
    release.touch()
    await start
    assert postmaster is not None
    assert postmaster.exited_cleanly
    assert not list((lab.data_dir("a") / "pg_wal" / "archive_status").glob("*.ready"))


async def test_frozen_server_is_unresponsive_until_resumed(lab: Lab) -> None:
    primary = await lab.primary("a")
    with lab.frozen("a"):
        view = await primary.poll(deadline_ms=100)
        assert view.status is ServerStatus.UNRESPONSIVE
        assert (await primary.poll(deadline_ms=100)).status is ServerStatus.UNRESPONSIVE
        timeslices = primary.read_timeslice_counts()
        await asyncio.sleep(1)  # long enough for the WAL writer to run if it were not suspended
        assert timeslices is not None
        assert primary.read_timeslice_counts() == timeslices
    await lab.until(primary, lambda v: v.status is ServerStatus.PRIMARY)
    assert primary.read_timeslice_counts() != timeslices


async def test_postmaster_exit_is_detected(lab: Lab) -> None:
    primary = await lab.primary("a")
    assert not primary.exited.is_set()
    assert primary.pid is not None
    os.kill(primary.pid, signal.SIGQUIT)
    await asyncio.wait_for(primary.exited.wait(), DEADLINE_S)
    assert (await primary.poll()).status is ServerStatus.STOPPED


async def test_server_survives_agent_exit_and_is_adopted(lab: Lab) -> None:
    primary = await lab.primary("a", quorum=None)
    await primary.stop("fast", 10_000)
    settings = lab.settings_of("a").model_dump_json()
    starter = await asyncio.create_subprocess_exec(
        sys.executable,
        *("-c", STARTER, settings, str(lab.installation.bin_dir), str(lab.root / "a" / "state")),
        stdout=asyncio.subprocess.PIPE,
    )
    assert starter.stdout is not None
    lines = [line async for line in _until_number(starter.stdout)]
    starter.kill()
    await starter.wait()
    assert await primary.adopt()
    assert await primary.adopt()
    assert primary.pid == int(lines[-1])
    assert not primary.exited.is_set()
    view = await lab.until(primary, lambda v: v.status is ServerStatus.PRIMARY)
    assert view.synchronous_standby_names == BARRIER
    os.kill(int(lines[-1]), signal.SIGQUIT)
    await asyncio.wait_for(primary.exited.wait(), DEADLINE_S)
    assert not await primary.adopt()


async def _until_number(stream: asyncio.StreamReader):  # type: ignore[no-untyped-def]
    while line := (await stream.readline()).decode().strip():
        yield line
        if line.isdigit():
            return


async def test_adoption_keeps_upstream(lab: Lab) -> None:
    await lab.primary("a")
    standby, member = await lab.standby("b")
    other = lab.server("b")
    assert await other.adopt()
    await other.follow(lab.upstream("a"), member)  # nothing to do
    view = await lab.until(other, lambda v: v.streaming)
    assert view.upstream_host == f"127.0.0.1:{lab.settings_of('a').port}"
    await other.stop_streaming()
    assert not (await standby.poll()).has_walreceiver


async def test_adoption_succeeds_after_clock_change(lab: Lab) -> None:
    primary = await lab.primary("a")
    pid_file = lab.data_dir("a") / "postmaster.pid"
    written = pid_file.stat().st_mtime
    for hours in (-1, 1):
        os.utime(pid_file, (written, written + 3600 * hours))
        other = lab.server("a")
        assert await other.adopt()
        assert other.pid == primary.pid


def remove_socket(lab: Lab) -> None:
    """Remove the Unix socket, as a cleanup of /tmp would."""
    settings = lab.settings_of("a")
    (settings.socket_dir / f".s.PGSQL.{settings.port}").unlink()


async def test_agent_falls_back_to_tcp_when_socket_is_removed(lab: Lab) -> None:
    primary = await lab.primary("a")
    remove_socket(lab)
    await primary.instance.close_sessions()
    assert (await primary.poll()).status is ServerStatus.PRIMARY
    agent = lab.server("a")
    assert await agent.adopt()
    assert agent.pid == primary.pid
    assert (await agent.poll()).status is ServerStatus.PRIMARY


async def test_unreachable_server_requires_restart(lab: Lab) -> None:
    """The server is running, but the agent can connect through neither the socket nor TCP."""
    primary = await lab.primary("a", hba=("local all all scram-sha-256",))
    remove_socket(lab)
    assert (await primary.poll()).status is ServerStatus.PRIMARY
    await primary.instance.close_sessions()
    assert (await primary.poll()).status is ServerStatus.UNRESPONSIVE
    agent = lab.server("a")
    assert await agent.adopt()
    assert "cannot connect" in str((await agent.poll()).restart_reason)
    await agent.stop("fast", 10_000)
    await agent.start(standby=False)
    await lab.until(agent, lambda v: v.status is ServerStatus.PRIMARY)


async def test_restarted_agent_connects_when_client_slots_are_exhausted(lab: Lab) -> None:
    primary = await lab.primary("a", parameters={**PARAMETERS, "max_connections": "24"})
    await lab.execute("a", "CREATE ROLE app LOGIN PASSWORD 'x'")
    await primary.instance.close_sessions()
    with contextlib.suppress(psycopg.OperationalError):
        while True:
            await lab.connect("a", user="app", password="x")
    agent = lab.server("a")
    assert await agent.adopt()
    await lab.until(agent, lambda v: v.status is ServerStatus.PRIMARY)
    activity = await agent.sample_activity()
    assert activity.sessions > activity.max_sessions == 24 - 16  # the limit for clients
    await agent.write_heartbeat(1)
    await agent.write_quorum_heartbeat(1)
    await agent.ensure_slots(["a", "b"])
    await agent.restore_roles(is_primary=True)
    await list_client_sessions(agent.instance)
    await read_next_xid(agent.instance)
    await agent.checkpoint()
    await agent.apply_isolation()
    await agent.set_quorum(None)


async def test_recycled_pid_is_not_adopted(lab: Lab) -> None:
    primary = await lab.primary("a")
    await primary.stop("fast", 10_000)
    pid_file = lab.data_dir("a") / "postmaster.pid"
    pid_file.write_text(f"{os.getpid()}\n{lab.data_dir('a')}\n0\n1\n\n\n\nready\n")
    assert PidFile.read(lab.data_dir("a")) == PidFile(os.getpid(), "ready")
    assert Postmaster.find(lab.data_dir("a"), asyncio.Event()) is None
    assert not await primary.adopt()
    pid_file.write_text(pid_file.read_text().replace(str(os.getpid()), f"-{os.getpid()}", 1))
    assert PidFile.read(lab.data_dir("a")) is None  # a negative PID denotes single-user mode
    pid_file.unlink()


async def test_new_cluster_has_small_segments_and_default_wal_limits(lab: Lab) -> None:
    await lab.primary("a")
    sizes = "current_setting('wal_segment_size'), current_setting('min_wal_size'), current_setting('max_wal_size')"
    assert await lab.execute("a", f"SELECT {sizes}") == [("4MB", "80MB", "1GB")]


def test_wal_segment_size_must_be_power_of_two(lab: Lab) -> None:
    with pytest.raises(ValidationError, match=r"3 is not a power of two: use 1, 2, 4, 8, 16"):
        PostgresSettings.model_validate({**lab.settings_of("a").model_dump(), "wal_segment_mib": 3})


async def test_startup_errors_name_holdfast_settings(lab: Lab) -> None:
    primary = await lab.primary("a")
    other = lab.server("b", port=lab.settings_of("a").port)
    await other.initialize()
    with pytest.raises(HostEnvironmentError, match=r"postgres\.port"):
        await other.start(standby=False)
    await primary.stop("fast", 10_000)
    wrong = lab.server("a", parameters={"shared_buffers": "many"})
    with pytest.raises(ConfigurationError, match=r"postgres\.parameters"):
        await wrong.start(standby=False)
    version = lab.data_dir("a") / "PG_VERSION"
    original = version.read_text()
    version.write_text("99\n")
    with pytest.raises(ConfigurationError, match=r"created by PostgreSQL 99"):
        await primary.start(standby=False)
    version.write_text(original)


async def test_checkpoint_timeout_error_includes_hint(lab: Lab) -> None:
    primary = await lab.primary("a", timeouts=Timeouts(start_timeout_ms=1000))
    ((checkpointer,),) = await lab.execute("a", "SELECT pid FROM pg_stat_activity WHERE backend_type = 'checkpointer'")
    os.kill(checkpointer, signal.SIGSTOP)
    try:
        with pytest.raises(PostgresError, match=r"did not complete: .* within 1000 ms; check the disk"):
            await primary.checkpoint()
    finally:
        os.kill(checkpointer, signal.SIGCONT)


async def test_exit_error_explains_late_startup_failure(lab: Lab) -> None:
    primary = await lab.primary("a")
    await primary.stop("immediate", 10_000)
    for segment in (lab.data_dir("a") / "pg_wal").glob("0000000100000000*"):
        segment.unlink()
    await primary.start(standby=False)
    await asyncio.wait_for(primary.exited.wait(), DEADLINE_S)
    assert "checkpoint record" in str(primary.find_exit_error())


def test_overlong_socket_path_is_rejected(lab: Lab) -> None:
    with pytest.raises(ConfigurationError, match=r"postgres\.socket_dir"):
        lab.server("a", socket_dir=Path("/tmp") / ("x" * 100))


async def test_hung_config_write_times_out_and_blocks_later_writes(lab: Lab) -> None:
    primary = await lab.primary("a", timeouts=Timeouts(agent_statement_timeout_ms=1000))
    with block_reads(lab.data_dir("a") / "pg_hba.conf"):
        with pytest.raises(DiskTimeoutError, match="did not answer within 1000 ms"):
            await primary.set_quorum(None)
        await primary.kill()
        with pytest.raises(DiskTimeoutError, match="has not answered an earlier call yet"):
            await primary.start(standby=False)  # the earlier write could overwrite this one
    async with asyncio.timeout(DEADLINE_S):
        while True:
            with contextlib.suppress(DiskTimeoutError):
                await primary.start(standby=False)
                break
            await asyncio.sleep(0.01)  # wait for the blocked thread to finish
    view = await lab.until(primary, lambda v: v.status is ServerStatus.PRIMARY)
    assert view.synchronous_standby_names == BARRIER


@contextlib.contextmanager
def block_reads(file: Path) -> Iterator[None]:
    """Block readers of the file by replacing it with a FIFO that has no writer."""
    text, stat = file.read_text(), file.stat()
    file.unlink()
    os.mkfifo(file)
    os.chown(file, stat.st_uid, stat.st_gid)
    try:
        yield
    finally:
        writer = os.open(file, os.O_RDWR | os.O_NONBLOCK)
        file.rename(file.with_suffix(".hung"))
        file.write_text(text)
        os.chown(file, stat.st_uid, stat.st_gid)
        os.write(writer, text.encode())  # unblocks the waiting reader
        os.close(writer)
        file.with_suffix(".hung").unlink()


async def test_repeated_child_titles_add_new_children_and_drop_other_processes() -> None:
    child = await asyncio.create_subprocess_exec("sleep", "600")
    try:
        titles = read_child_titles(os.getpid(), known=[os.getppid()])
        assert child.pid in titles
        assert os.getppid() not in titles
    finally:
        child.kill()
        await child.wait()
    assert child.pid not in read_child_titles(os.getpid(), known=titles)
