"""Benchmark of the effect of one client's large requests and responses on the proxy and on another client.

    python bench/large_messages.py [--sizes-mb 10,100] [--shapes NAME,...] [--pooling session] [--tls on]

Creates a temporary cluster and a compiled proxy. One client sends each shape in each size, directly and through the
proxy, while another runs SELECT 1. The table shows the CPU time of the longest turn of the proxy's event loop, the
other client's longest wait, the duration, and the growth of the proxy's peak memory. Exits with status 1 if an outcome
differs from that of the direct connection, or if the longest turn grows with the size.
"""

import argparse
import asyncio
import mmap
import multiprocessing
import re
import runpy
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import Executor, ProcessPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import psycopg
from poolers import Pooler, PoolerEnvironment, PoolerLauncher, copy_sources, wait_for_primary
from psycopg.conninfo import make_conninfo
from results import COMPILED

from holdfast.proxy.net.loop import ProxyLoop
from holdfast_lab.sandbox.layout import APP_DATABASE, APP_USER
from holdfast_lab.sandbox.startup import temporary_cluster

Connection = psycopg.Connection[tuple[object, ...]]
Shape = Callable[[Connection, int], object]

MB = 1_000_000
GROWTH_MAX = 2
NOISE_MS = 20
"""A turn has grown with the size if it takes `GROWTH_MAX` times as long, and this much longer."""
WATCH = "--watch-turns"
TABLE = "create table readings (id int, at timestamp, temp real, note text)"


def repeat(unit: str, size_bytes: int) -> str:
    return unit * (size_bytes // len(unit))


def run_text(start: str, unit: str, end: str = "", *, is_prepared: bool = False) -> Shape:
    """Return the shape that sends ``unit`` many times between ``start`` and ``end``."""

    def run(connection: Connection, size_bytes: int) -> object:
        return connection.execute((start + repeat(unit, size_bytes) + end).encode(), prepare=is_prepared).rowcount

    return run


def run_generated(sql: str, unit_bytes: int = 1) -> Shape:
    """Return the shape in which the server produces the data. ``sql`` has ``{}`` for the number of units."""
    return lambda connection, size_bytes: connection.execute(sql.format(size_bytes // unit_bytes).encode()).rowcount


def send_distinct_names(connection: Connection, size_bytes: int) -> object:
    return connection.execute(b"error " + b",".join(b"c%08d" % number for number in range(size_bytes // 10)))


def send_parameter(connection: Connection, size_bytes: int) -> object:
    return connection.execute("select length(%b)", [b"x" * size_bytes]).fetchall()


def send_many_parameters(connection: Connection, size_bytes: int) -> object:
    sql = b"insert into readings (note) values " + b",".join([b"(%s)"] * 50_000)
    return connection.execute(sql, ["x" * (size_bytes // 50_000)] * 50_000).rowcount


def send_setting(connection: Connection, size_bytes: int) -> object:
    connection.execute("select length(set_config('app.value', %s, false))", ["'" * size_bytes])
    return connection.execute("select length(current_setting('app.value'))").fetchall()


def send_pipeline(connection: Connection, size_bytes: int) -> object:
    with connection.cursor() as cursor:
        rows = ((number, "x" * 440) for number in range(size_bytes // 500))
        cursor.executemany("insert into readings (id, note) values (%s, %s)", rows)
        return cursor.rowcount


def send_distinct_statements(connection: Connection, size_bytes: int) -> object:
    with connection.pipeline():
        for number in range(size_bytes // 20_000):
            connection.execute(f"select '{'x' * 20_000}' is null as c{number}".encode(), prepare=False)
    return None


def copy_in(connection: Connection, size_bytes: int) -> object:
    with connection.cursor() as cursor:
        with cursor.copy("copy readings (note) from stdin") as copy:
            copy.write(repeat("x" * 99 + "\n", size_bytes))
        return cursor.rowcount


def copy_out(connection: Connection, size_bytes: int) -> object:
    sql = f"copy (select repeat('x', 94) from generate_series(1, {size_bytes // 100})) to stdout"
    with connection.cursor() as cursor, cursor.copy(sql.encode()) as copy:
        return sum(map(len, copy))


_INSERT = "insert into readings (id, at, temp, note) values "
_ROW = f"(1,'2027-01-04 10:00:00'::timestamp,21.5,'{'x' * 300}')"
# The server stops at a syntax error, so the shapes that begin with one can be denser than it could execute.
SHAPES: dict[str, Shape] = {
    "insert": run_text(_INSERT, _ROW + ",", _ROW),
    "prepared-insert": run_text(_INSERT, _ROW + ",", _ROW, is_prepared=True),
    "literal": run_text("select length('", "temp é ", "')"),
    "escapes": run_text("select length(E'", "\\\\\\'''", "')"),
    "dollar-quote": run_text("select length($body$", "$bod'", "$body$)"),
    "comment": run_text("select 1 /*", "/* temp */", "*/"),
    "do-block": run_text("do $$ begin perform length('", "set_config ", "'); end $$"),
    "script": run_text("begin;", f"insert into readings (note) values ('{'x' * 2000}');", "commit"),
    "script-of-settings": run_text("", f"set app.value = '{'x' * 2000}';"),
    "dense-constants": run_text("select from from ", "''::a,"),
    "dense-calls": run_text("select from from ", "f(1),"),
    "dense-statements": run_text("select from from ", ";select"),
    "distinct-names": send_distinct_names,
    "parameter": send_parameter,
    "many-parameters": send_many_parameters,
    "setting": send_setting,
    "pipeline": send_pipeline,
    "distinct-statements": send_distinct_statements,
    "copy-in": copy_in,
    "copy-out": copy_out,
    "value": run_generated("select repeat('x', {})"),
    "rows": run_generated("select repeat('x', 89) from generate_series(1, {})", 100),
    "error": run_generated("select repeat('x', {})::int"),
    "notice": run_generated("do $$ begin raise notice '%', repeat('x', {}); end $$"),
}


@dataclass(frozen=True, slots=True)
class Measurement:
    """One shape in one size on one port."""

    outcome: object
    duration_s: float
    wait_ms: float
    """The other client's longest wait."""


def send(dsn: str, shape: str, size_bytes: int) -> tuple[object, float]:
    """Return the outcome and the duration in seconds. This runs in another process, to keep the waits exact."""
    with psycopg.connect(dsn, autocommit=True) as connection:
        connection.execute("truncate readings")
        start_s = time.monotonic()
        try:
            outcome = SHAPES[shape](connection, size_bytes)
        except psycopg.Error as error:
            outcome = error.sqlstate, len(str(error))
        return outcome, time.monotonic() - start_s


def measure(executor: Executor, dsn: str, shape: str, size_bytes: int) -> Measurement:
    with psycopg.connect(dsn, autocommit=True) as other:
        other.execute("select 1")
        sent = executor.submit(send, dsn, shape, size_bytes)
        wait_s = 0.0
        while not sent.done():
            start_s = time.monotonic()
            other.execute("select 1")
            wait_s = max(wait_s, time.monotonic() - start_s)
            time.sleep(0.005)
    return Measurement(*sent.result(), wait_s * 1000)


def map_longest_turn(path: Path) -> memoryview[float]:
    """Return the shared memory whose only item is the CPU time of the proxy's longest turn, in seconds."""
    with path.open("r+b") as file:
        return memoryview(mmap.mmap(file.fileno(), 0)).cast("d")


def run_watched_proxy(path: Path, command: list[str]) -> None:
    """Run ``python -m MODULE ...`` in this process, with a timer that measures the CPU time between its own calls."""
    longest_s = map_longest_turn(path)
    run_forever = ProxyLoop.run_forever

    def tick(loop: ProxyLoop, previous_s: float) -> None:
        now_s = time.thread_time()
        longest_s[0] = max(longest_s[0], now_s - previous_s)
        loop.call_later(0.001, tick, loop, now_s)

    def run_with_timer(self: ProxyLoop) -> None:
        tick(self, time.thread_time())
        run_forever(self)

    setattr(ProxyLoop, "run_forever", run_with_timer)  # noqa: B010
    sys.argv = command[2:]
    runpy.run_module(command[2], run_name="__main__")


def read_peak_mb(proxy: Pooler) -> float:
    """Return the peak resident memory since the previous call (proc(5), ``clear_refs``)."""
    peak = re.search(r"VmHWM:\s+(\d+)", Path(f"/proc/{proxy.pid}/status").read_text())
    assert peak is not None
    Path(f"/proc/{proxy.pid}/clear_refs").write_text("5")
    return int(peak[1]) * 1024 / MB


def compare(options: argparse.Namespace, direct_dsn: str, proxy: Pooler, turn_file: Path) -> list[str]:
    """Print a line for each shape and size, and return the failures."""
    failures = []
    longest_s = map_longest_turn(turn_file)
    proxy_dsn = make_conninfo(direct_dsn, port=proxy.port)
    initial_mb = read_peak_mb(proxy)
    print(f"{'shape':20}  size MB  turn ms  wait ms (direct)  time s (direct)  memory MB")
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as executor:
        for shape in options.shapes:
            turns_ms = []
            for size_mb in options.sizes_mb:
                direct = measure(executor, direct_dsn, shape, size_mb * MB)
                read_peak_mb(proxy)
                longest_s[0] = 0
                proxied = measure(executor, proxy_dsn, shape, size_mb * MB)
                turns_ms.append(longest_s[0] * 1000)
                waits = f"{proxied.wait_ms:7.0f} {direct.wait_ms:8.0f}"
                times = f"{proxied.duration_s:6.2f} {direct.duration_s:8.2f}"
                memory_mb = read_peak_mb(proxy) - initial_mb
                print(f"{shape:20}  {size_mb:7}  {turns_ms[-1]:7.0f}  {waits}  {times}  {memory_mb:9.0f}", flush=True)
                if proxied.outcome != direct.outcome:
                    failures.append(f"{shape}: the outcome is {proxied.outcome}, but directly {direct.outcome}")
            if turns_ms[-1] > GROWTH_MAX * turns_ms[0] + NOISE_MS:
                failures.append(f"{shape}: the longest turn grows with the size")
    return failures


def parse_args() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sizes-mb", default="10,100", help="in ascending order [10,100]")
    parser.add_argument("--shapes", default=",".join(SHAPES), help=f"[all: {', '.join(SHAPES)}]")
    parser.add_argument("--pooling", choices=("session", "transaction"), default="session", help="[session]")
    parser.add_argument("--tls", choices=("off", "on"), default="on", help="[on]")
    options = parser.parse_args()
    options.sizes_mb = [int(size) for size in options.sizes_mb.split(",")]
    options.shapes = options.shapes.split(",")
    if unknown := set(options.shapes) - SHAPES.keys():
        parser.error(f"unknown shapes: {', '.join(sorted(unknown))}")
    return options


async def run(options: argparse.Namespace, scratch: Path) -> list[str]:
    sources = copy_sources(COMPILED, scratch)
    if sources is None:
        raise SystemExit("the proxy could not be compiled")
    turn_file = scratch / "longest-turn"
    turn_file.write_bytes(bytes(8))
    async with temporary_cluster(nodes=3, tls=options.tls == "on", progress=lambda step: None) as cluster:
        dsn = await cluster.direct_dsn(await wait_for_primary(cluster))
        dsn = make_conninfo(dsn, user=APP_USER, password=cluster.layout.read_secret("app"), dbname=APP_DATABASE)
        with psycopg.connect(dsn, autocommit=True) as connection:
            connection.execute(TABLE)
        launcher = PoolerLauncher(PoolerEnvironment(cluster, 0, scratch, 20, 20, 100), {}, {COMPILED: sources})
        wrapper = sys.executable, __file__, WATCH, str(turn_file)
        try:
            proxy = await asyncio.to_thread(launcher.start, COMPILED, options.pooling, wrapper=wrapper)
            return await asyncio.to_thread(compare, options, dsn, proxy, turn_file)
        finally:
            await asyncio.to_thread(launcher.stop)


def main() -> None:
    if sys.argv[1:2] == [WATCH]:
        run_watched_proxy(Path(sys.argv[2]), sys.argv[3:])
        return
    options = parse_args()
    with tempfile.TemporaryDirectory(prefix="holdfast-bench-") as scratch:
        failures = asyncio.run(run(options, Path(scratch)))
    sys.exit("\n".join(failures) or 0)


if __name__ == "__main__":
    main()
