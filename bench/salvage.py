"""Benchmark of the time and memory needed to salvage and list lost rows.

    python bench/salvage.py [--rows 1000000] [--transactions 1] [--change update] [--encrypt]

Starts a primary and a standby, changes rows that the standby does not receive, and promotes the standby. This process,
which has loaded the agent's modules, then lists the transactions and salvages their rows as the agent does before a
rewind. Further processes run the code of `holdfast incident lost rows --json` and `holdfast incident lost sql`
against the agent's HTTP routes. Memory is a process's peak RSS. Neither it nor the CPU time includes PostgreSQL's
programs; the temporary server has 32 MB of shared buffers.

Prints one JSON object per step on standard error. Exits with status 1 if a row is missing or wrong, or a step uses more
than 300 MB.
"""

from __future__ import annotations

import argparse
import asyncio
import importlib
import json
import sys
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from pathlib import Path

import pyrage
from psycopg.conninfo import make_conninfo

sys.path.append(str(Path(__file__).resolve().parent.parent))

from holdfast.cli.lost import print_rows, print_script
from holdfast.core.model.lost_transactions import LostTransactionReport
from holdfast.incident.forensics.lost.loss_proof import list_omissions
from holdfast.incident.forensics.lost.operations import drop_duplicate_reports
from holdfast.incident.forensics.lost.salvage.selection import Selection
from holdfast.incident.forensics.lost.service import build_routes, report_lost_transactions
from holdfast.postgres.rejoin import inspect_source
from holdfast.postgres.server import Server
from holdfast.system.logging_setup import configure_quiet_logs
from holdfast.system.procfs import read_counters
from holdfast.system.storage.encryption import Encryptor
from tests.support.agent.routes import NODE, serve_routes
from tests.support.installations import oldest_and_newest, readable
from tests.support.postgres.lab import Lab

MAX_MEMORY_BYTES = 300_000_000
PARAMETERS = {"shared_buffers": "128MB", "max_wal_size": "10GB", "checkpoint_timeout": "1h", "autovacuum": "off"}
"""A checkpoint after the divergence point would make earlier old row versions unavailable."""
STATEMENTS = {
    "insert": "INSERT INTO t SELECT i, i + 1, md5(i::text) FROM generate_series(low, high) i",
    "update": "UPDATE t SET amount = amount + 1 WHERE id BETWEEN low AND high",
}


@contextmanager
def measure(step: str) -> Iterator[None]:
    started_s = time.monotonic()
    started_cpu_s = time.process_time()
    yield
    (peak_kib,) = read_counters("/proc/self/status", b"VmHWM:")
    result = {
        "step": step,
        "elapsed_s": round(time.monotonic() - started_s, 1),
        "cpu_s": round(time.process_time() - started_cpu_s, 1),
        "peak_mb": round(peak_kib * 1024 / 1e6),
    }
    print(json.dumps(result), file=sys.stderr)
    require(peak_kib * 1024 <= MAX_MEMORY_BYTES, f"{step} used too much memory")


def require(condition: bool, problem: str) -> None:
    if not condition:
        raise RuntimeError(problem)


async def lose_rows(lab: Lab, arguments: argparse.Namespace) -> Server:
    """Return the former primary after a failover that lost the rows."""
    old = await lab.primary(NODE, parameters=PARAMETERS)
    await lab.execute(NODE, "CREATE TABLE t (id int PRIMARY KEY, amount int, note text)")
    if arguments.change == "update":
        await lab.execute(
            NODE, f"INSERT INTO t SELECT i, i, md5(i::text) FROM generate_series(0, {arguments.rows - 1}) i"
        )
    new, _ = await lab.standby("b", NODE, parameters=PARAMETERS)
    await lab.until_equal(old, new)
    await new.stop_streaming()
    await lab.execute(
        NODE,
        f"""DO $$ DECLARE low int; high int; BEGIN
        SET synchronous_commit = off;
        SET plan_cache_mode = force_generic_plan;
        FOR n IN 1..{arguments.transactions} LOOP
          low := (n - 1) * {arguments.rows}::int8 / {arguments.transactions};
          high := n * {arguments.rows}::int8 / {arguments.transactions} - 1;
          {STATEMENTS[arguments.change]};
          COMMIT;
        END LOOP;
        PERFORM pg_switch_wal();
        END $$""",
    )
    await lab.replace(old, new)
    return old


async def salvage(lab: Lab, old: Server, *, encrypt: bool) -> None:
    importlib.import_module("holdfast.agent.run")
    key = pyrage.x25519.Identity.generate()
    (lab.root / "key").write_text(str(key))
    encryptor = Encryptor([str(key.to_public())]) if encrypt else None
    end = await old.find_end_of_wal()
    source = await inspect_source(old.instance, lab.upstream("b"))
    info = (await lab.connect("b")).info
    conninfo = make_conninfo(info.dsn, password=info.password)
    started_s = time.monotonic()
    seen = set()

    def progress(step: str, fraction: float | None) -> None:
        text = f"{step} {int((fraction or 0) * 4) * 25}%"
        if text not in seen:
            seen.add(text)
            print(f"{time.monotonic() - started_s:6.1f} s  {text}", file=sys.stderr)

    with measure("salvage"):
        report = await report_lost_transactions(old.instance, end, source, conninfo, progress, encryptor)
    result = report.salvage if isinstance(report, LostTransactionReport) else report
    require(getattr(result, "is_complete", False), f"salvage is incomplete: {result}")


async def run_command(root: Path, command: str) -> None:
    async with serve_routes(root, *build_routes(root / NODE / "state")) as cluster:
        with measure(f"lost {command}"):
            reports = await cluster.agent_client(NODE).fetch_lost_reports()
            selected = drop_duplicate_reports(reports)
            notes = list_omissions(selected, reports, [])
            if command == "rows":
                await print_rows(cluster, selected, notes, None, root / "key", as_json=True)
            else:
                await print_script(cluster, selected, notes, root / "key", Selection(), as_json=False)


async def read_output(lab: Lab, command: str) -> AsyncIterator[bytes]:
    process = await asyncio.create_subprocess_exec(
        sys.executable, __file__, "--child", str(lab.root), command, stdout=asyncio.subprocess.PIPE
    )
    assert process.stdout is not None
    async for line in process.stdout:
        yield line
    require(await process.wait() == 0, f"lost {command} failed")


async def check_output(lab: Lab, arguments: argparse.Namespace) -> None:
    counts = bytearray(arguments.rows)
    async for line in read_output(lab, "rows"):
        if line.startswith(b'{"table"'):
            row, _ = json.JSONDecoder().raw_decode(line.decode())
            number = int(row["after"]["id"])
            before = {**row["after"], "amount": str(number)} if arguments.change == "update" else None
            require((row["before"], row["after"]["amount"]) == (before, str(number + 1)), f"row {number} is wrong")
            counts[number] += 1
    require(set(counts) == {1}, "rows are missing or repeated")
    statements = 0
    async for line in read_output(lab, "sql"):
        statements += line.startswith(b"DO $")
    require(statements == arguments.rows, f"the script has {statements} statements")


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", type=int, default=1_000_000, help="number of lost rows [1000000]")
    parser.add_argument("--transactions", type=int, default=1, help="number of transactions that change them [1]")
    parser.add_argument("--change", choices=STATEMENTS, default="update", help="kind of change [update]")
    parser.add_argument("--encrypt", action="store_true", help="encrypt the rows, as with capture.recipients")
    parser.add_argument("--child", nargs=2, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    configure_quiet_logs()
    if arguments.child:
        await run_command(Path(arguments.child[0]), arguments.child[1])
        return
    lab = Lab(readable(oldest_and_newest()[-1]))
    print(f"PostgreSQL {lab.installation.major}", file=sys.stderr)
    try:
        await salvage(lab, await lose_rows(lab, arguments), encrypt=arguments.encrypt)
        await check_output(lab, arguments)
    finally:
        await lab.close()


if __name__ == "__main__":
    asyncio.run(main())
