"""Benchmark of backups and restores against the bare engine, and of their effect on the cluster.

    python bench/backup.py [--gib 2] [--rounds 2] [--failovers 6] [--output FILE]

Creates a temporary cluster of three nodes with default settings, and measures:

- `holdfast backup create` and `holdfast restore`, each alternating with the engine's own commands. The bare restore
  includes fetching the backup's WAL and replaying it.
- The peak memory of the primary's agent during a backup, compared with the same in an empty cluster.
- The write stall of a failover, alternating between two empty clusters of which one archives.
- The delay that the proxy adds to change data capture (see cdc_delay.py).
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import os
import shutil
import statistics
import sys
import tempfile
import time
from collections.abc import Awaitable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import cdc_delay
import psutil
import psycopg
from rich.console import Console
from tls_failover import FailoverSample, compute_ratio, measure_failover, wait_until_healthy

from holdfast.backup.engines.programs import find_program
from holdfast.backup.recovery import change_owner
from holdfast.backup.types import BackupRecord
from holdfast.incident.phases import PHASES
from holdfast.postgres.programs import run_executable
from holdfast.postgres.wal.timelines import format_history_name, format_segment_name
from holdfast.system.account import resolve_os_user
from holdfast.system.files import read_secret
from holdfast.system.logging_setup import configure_quiet_logs
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.configs import build_node_settings
from holdfast_lab.sandbox.startup import temporary_cluster

ROWS_PER_GIB = 2_000_000
# A quarter of each row is random text, so that it compresses about as well as ordinary tables.
LOAD = """
INSERT INTO payload SELECT n, md5(n || 'a') || md5(n || 'b') || md5(n || 'c') || md5(n || 'd') || repeat('x', 370)
  FROM generate_series(1, %s) n
"""
console = Console(stderr=True)


async def run(*command: object, variables: Mapping[str, str] = os.environ) -> str:
    result = await run_executable([str(word) for word in command], None, variables=variables)
    if result.status != 0:
        raise SystemExit(f"{command[0]} failed: {result.combined_output}")
    return result.stdout


async def holdfast(*arguments: object) -> str:
    return await run(sys.executable, "-m", "holdfast.cli", *arguments, "--json")


async def time_call(call: Awaitable[object]) -> float:
    os.sync()
    started_s = time.monotonic()
    await call
    return round(time.monotonic() - started_s, 2)


@dataclass(frozen=True, slots=True)
class BareEngine:
    """The engine's own commands, with the options that Holdfast uses. Backups go to a repository of their own."""

    cluster: LocalCluster
    primary: str
    scratch_dir: Path

    async def back_up(self) -> None:
        node = build_node_settings(self.cluster.layout, self.cluster.file, self.primary).postgres
        password = read_secret(node.superuser_password_file)
        options = [f"--pg1-path={node.data_dir}", f"--pg1-socket-path={node.socket_dir}", f"--pg1-port={node.port}"]
        options += ["--pg1-user=postgres", f"--repo1-path={self.scratch_dir / 'bare'}"]
        if not (self.scratch_dir / "bare").exists():
            await self._run_pgbackrest("stanza-create", *options, PGPASSWORD=password)
        options += ["--type=full", "--no-archive-check", "--start-fast", "--repo1-bundle", "--compress-type=zst"]
        await self._run_pgbackrest("backup", "--process-max=2", *options, PGPASSWORD=password)

    async def restore(self, backup: BackupRecord, target: Path) -> None:
        state = await self.cluster.read_cluster_state()
        assert state is not None
        node = build_node_settings(self.cluster.layout, self.cluster.file, self.primary).postgres
        size = node.wal_segment_mib << 20
        directory = f"{state.cluster}-{state.cluster_id}"
        starts = range(backup.start_lsn // size * size, backup.stop_lsn, size)
        names = [format_history_name(backup.timeline)] * (backup.timeline > 1)
        names += [format_segment_name(backup.timeline, lsn, size) for lsn in starts]
        await asyncio.to_thread(target.mkdir, 0o700)
        options = [f"--pg1-path={target}", f"--repo1-path={self.cluster.layout.backups / directory / 'pgbackrest'}"]
        await self._run_pgbackrest("restore", "--type=preserve", "--process-max=2", f"--set={backup.label}", *options)
        for name in names:
            await self._run_pgbackrest("archive-get", *options, name, target / "pg_wal" / name)
        await self._replay(target)

    async def _replay(self, data_dir: Path) -> None:
        settings = f"listen_addresses = ''\nunix_socket_directories = '{data_dir}'\nwal_level = logical\n"
        for name in ("postgresql.conf", "postgresql.auto.conf"):
            (data_dir / name).write_text(settings)
        user = resolve_os_user(None)
        pg_ctl = Path(self.cluster.file.postgresql.path) / "pg_ctl"
        await asyncio.to_thread(data_dir.chmod, 0o700)
        change_owner(data_dir, user)
        log_file = data_dir / "startup.log"
        for action in ("start", "stop"):
            command = [str(pg_ctl), action, f"--pgdata={data_dir}", f"--log={log_file}", "--timeout=600"]
            if (await run_executable(command, user)).status != 0:
                raise SystemExit(f"the restored server failed to {action}: {log_file.read_text()}")

    async def _run_pgbackrest(self, *arguments: object, **variables: str) -> None:
        options = ["--stanza=holdfast", f"--config={os.devnull}", f"--lock-path={self.scratch_dir}"]
        program = find_program("pgbackrest", "pgbackrest")
        await run(program, *options, "--log-level-file=off", *arguments, variables=variables)


async def find_primary(cluster: LocalCluster) -> str:
    await wait_until_healthy(cluster)
    return str(await cluster.find_serving_primary())


async def back_up(cluster: LocalCluster, peaks_mib: list[int]) -> BackupRecord:
    """Take a full backup, and append the peak resident memory of the primary's agent."""
    handle = cluster.read_supervisor_state().processes[str(await cluster.find_serving_primary())].process
    assert handle is not None
    agent = psutil.Process(handle.pid)
    peak_bytes = 0
    command = asyncio.create_task(holdfast("backup", "create", "--type=full", "--dir", cluster.layout.root))
    while not (await asyncio.wait([command], timeout=0.1))[0]:
        peak_bytes = max(peak_bytes, agent.memory_info().rss)
    peaks_mib.append(peak_bytes >> 20)
    return BackupRecord.from_json(command.result().encode())


async def load(cluster: LocalCluster, gib: float) -> int:
    dsn = cluster.superuser_dsn(await find_primary(cluster), "app")
    async with await psycopg.AsyncConnection.connect(dsn, autocommit=True) as connection:
        await connection.execute("CREATE TABLE payload (id int, content text)")
        for _ in range(20):
            await connection.execute(LOAD, (round(gib * ROWS_PER_GIB / 20),))
        await cluster.wait_for_replay(connection)
        await connection.execute("CHECKPOINT")
        ((size_bytes,),) = await (await connection.execute("SELECT pg_database_size('app')")).fetchall()
    return int(size_bytes)


async def compare_stalls(plain: LocalCluster, archiving: LocalCluster, rounds: int) -> dict[str, Any]:
    """Alternate failovers between two clusters of the same size, of which the second archives."""
    samples: tuple[list[FailoverSample], ...] = [], []
    for number in range(rounds):
        for index in (0, 1) if number % 2 else (1, 0):
            samples[index].append(await measure_failover((plain, archiving)[index], number, "postgres"))
    stalls_ms = [[round(sample.stall_ms) for sample in column] for column in samples]
    phases_ms = [{p: round(statistics.median(s.phases_ms[p] for s in column)) for p in PHASES} for column in samples]
    ratio = [round(value, 2) for value in compute_ratio(*stalls_ms)]
    return {"stall_ms": stalls_ms, "phases_ms": phases_ms, "stall_ratio_and_interval": ratio}


async def compare_engine(cluster: LocalCluster, scratch_dir: Path, rounds: int) -> dict[str, Any]:
    bare = BareEngine(cluster, await find_primary(cluster), scratch_dir)
    target = scratch_dir / "restored"
    times: dict[str, list[float]] = {"backup": [], "bare_backup": [], "restore": [], "bare_restore": []}
    peaks_mib: list[int] = []
    for _ in range(rounds):
        times["bare_backup"].append(await time_call(bare.back_up()))
        taking = asyncio.ensure_future(back_up(cluster, peaks_mib))
        times["backup"].append(await time_call(taking))
        backup = taking.result()
        times["bare_restore"].append(await time_call(bare.restore(backup, target)))
        shutil.rmtree(target)
        arguments = "--from", cluster.layout.root, "--dir", target, "--to-lsn", backup.stop_lsn
        times["restore"].append(await time_call(holdfast("restore", *arguments)))
        shutil.rmtree(target)
        console.print(f"  seconds: {times}")
    ratios = {
        f"{name}_ratio": round(statistics.median(times[name]) / statistics.median(times[f"bare_{name}"]), 2)
        for name in ("backup", "restore")
    }
    return {"seconds": times, **ratios, "agent_peak_mib": max(peaks_mib)}


async def measure(options: argparse.Namespace, scratch_dir: Path) -> dict[str, Any]:
    def start() -> contextlib.AbstractAsyncContextManager[LocalCluster]:
        return temporary_cluster(nodes=3, progress=lambda _: None, parameters={"wal_level": "logical"})

    async with start() as cluster:
        results: dict[str, Any] = {"postgresql": cluster.postgresql_version}
        results["database_bytes"] = await load(cluster, options.gib)
        console.print(f"  loaded {results['database_bytes']:,} bytes")
        results |= await compare_engine(cluster, scratch_dir, options.rounds)
        results["cdc"] = await cdc_delay.measure(cluster, [50, 500], 10)
    async with start() as plain, start() as empty:
        peaks_mib: list[int] = []
        await find_primary(plain)
        await find_primary(empty)
        await back_up(empty, peaks_mib)
        results["agent_peak_mib_when_empty"] = peaks_mib[0]
        return results | await compare_stalls(plain, empty, options.failovers)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--gib", type=float, default=2, help="size of the database [2]")
    parser.add_argument("--rounds", type=int, default=3, help="backups and restores by each side [3]")
    parser.add_argument("--failovers", type=int, default=10, help="failovers with and without archiving [10]")
    parser.add_argument("--output", type=Path, help="also write the results to this file")
    options = parser.parse_args()
    configure_quiet_logs()
    with tempfile.TemporaryDirectory(prefix="holdfast-bench-") as name:
        Path(name).chmod(0o711)
        text = json.dumps(asyncio.run(measure(options, Path(name))), indent=2)
    Console().print_json(text)
    if options.output is not None:
        options.output.write_text(text + "\n")


if __name__ == "__main__":
    main()
