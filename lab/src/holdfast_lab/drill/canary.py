"""The drill ``canary``: a harmful setting is rolled back, and harmless ones are kept."""

import asyncio
import json
import random
import sys
import time
from collections import Counter
from dataclasses import dataclass, field
from typing import Any, Final

import psycopg

from holdfast.core.model.errors import HoldfastError
from holdfast.system.tasks import cancel_and_wait
from holdfast_lab.drill.cdc.scenario import wait_for_primary
from holdfast_lab.drill.results.measurement import Measurement, make_target
from holdfast_lab.drill.standalone import DrillDefinition, StandaloneOptions
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.connection import connect
from holdfast_lab.sandbox.startup import temporary_cluster

_HARMFUL: Final = {"enable_indexscan": "off", "enable_bitmapscan": "off"}
_HARMLESS: Final = {
    "work_mem": "8MB",
    "random_page_cost": "1.1",
    "effective_cache_size": "2GB",
    "jit": "off",
    "log_min_duration_statement": "5s",
    "lock_timeout": "30s",
    "temp_file_limit": "1GB",
    "log_lock_waits": "on",
    "join_collapse_limit": "12",
    "cursor_tuple_fraction": "0.2",
}
_TARGET_ROLLBACK_S: Final = 30
_MAX_ROLLBACK_S: Final = 120
_ROWS: Final = 200_000
_READS: Final = (b"SELECT name FROM items WHERE id = %s", b"SELECT count(*) FROM items WHERE category = %s / 10")
_READERS_PER_PORT: Final = 4
_THINK_TIME_S: Final = 0.01


@dataclass(slots=True)
class CanaryDrillResult:
    """The result of one run, which has passed if there are no ``problems``. The drill does not write."""

    postgresql: str = ""
    acknowledged: int = 0
    lost: int = 0
    reads: int = 0
    errors: dict[str, int] = field(default_factory=dict)
    rollback_s: float = 0.0
    """The duration of the command with the harmful change, from its start to its exit."""
    primary_checks: int = 0
    kept: int = 0
    problems: list[str] = field(default_factory=list)
    targets: list[Measurement] = field(default_factory=list)


async def _read(dsn: str, options: str, rng: random.Random, counts: Counter[str]) -> None:
    while True:
        try:
            async with await psycopg.AsyncConnection.connect(dsn, autocommit=True, options=options) as session:
                while True:
                    await session.execute(rng.choice(_READS), (rng.randint(1, _ROWS),))
                    counts["ok"] += 1
                    await asyncio.sleep(rng.expovariate(1 / _THINK_TIME_S))
        except psycopg.Error as error:
            counts[error.sqlstate or "connection"] += 1
            await asyncio.sleep(_THINK_TIME_S)


async def _show(cluster: LocalCluster, name: str) -> list[object]:
    """Return a parameter's value on each node, in sessions without the options that Holdfast's own have."""
    values: list[object] = []
    for node in cluster.nodes:
        async with await psycopg.AsyncConnection.connect(cluster.superuser_dsn(node, "postgres")) as session:
            values += (await (await session.execute("SELECT current_setting(%s)", (name,))).fetchall())[0]
    return values


async def _watch(dsn: str, seen: Counter[bool]) -> None:
    """Count how often a server has a harmful value, and how often it has none."""
    async with await psycopg.AsyncConnection.connect(dsn, autocommit=True) as session:
        while True:
            cursor = await session.execute("SELECT setting FROM pg_settings WHERE name = ANY(%s)", (list(_HARMFUL),))
            seen[("off",) in await cursor.fetchall()] += 1
            await asyncio.sleep(0.05)


async def _set_with_canary(cluster: LocalCluster, values: dict[str, str]) -> tuple[dict[str, Any], float]:
    """Run the command, and return the canary's part of its output and the duration in seconds."""
    command = ["config", "set", "--canary", "--json", "--dir", str(cluster.layout.root), *map("=".join, values.items())]
    started_s = time.monotonic()
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(sys.executable, "-m", "holdfast.cli", *command, stdout=pipe)
    try:
        output, _ = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
    try:
        return json.loads(output)["canary"], time.monotonic() - started_s
    except (ValueError, KeyError) as error:
        raise HoldfastError(f"`holdfast config set --canary` failed: {output.decode()}") from error


async def _try_harmful(cluster: LocalCluster, options: StandaloneOptions, result: CanaryDrillResult) -> None:
    primary = await wait_for_primary(cluster)
    seen = {node: Counter[bool]() for node in cluster.nodes}
    watchers = [asyncio.create_task(_watch(await cluster.direct_dsn(node), seen[node])) for node in cluster.nodes]
    try:
        canary, result.rollback_s = await _set_with_canary(cluster, _HARMFUL)
        is_watched = not any(watcher.done() for watcher in watchers)
    finally:
        await cancel_and_wait(*watchers)
    result.primary_checks = seen[primary].total()
    changed = [node for node in cluster.nodes if seen[node][True]]
    options.report(f"{', '.join(_HARMFUL)} = off: {canary['result']} in {result.rollback_s:.1f} s: {canary['reason']}")
    options.report(f"the primary {primary} had it in {seen[primary][True]} of {result.primary_checks} checks")
    remaining = [value for name in _HARMFUL for value in await _show(cluster, name)]
    result.targets.append(make_target("rollback", result.rollback_s, "s", at_most=_TARGET_ROLLBACK_S))
    checks = {
        "the harmful change was not recognized": canary["result"] == "harmful",
        f"the rollback took more than {_MAX_ROLLBACK_S} s": result.rollback_s <= _MAX_ROLLBACK_S,
        "a server could not be checked throughout": is_watched,
        "the harmful change reached the primary": primary not in changed,
        f"the servers that had the harmful change are {changed}": changed == [canary["node"]],
        "a server still has the harmful change": "off" not in remaining,
    }
    result.problems += [problem for problem, holds in checks.items() if not holds]


async def _try_harmless(cluster: LocalCluster, options: StandaloneOptions, result: CanaryDrillResult) -> None:
    for name, value in _HARMLESS.items():
        canary, duration_s = await _set_with_canary(cluster, {name: value})
        options.report(f"{name} = {value}: {canary['result']} in {duration_s:.1f} s: {canary['reason']}")
        if canary["result"] == "passed" and set(await _show(cluster, name)) == {value}:
            result.kept += 1
        else:
            result.problems.append(f"{name} = {value} is not in effect on all nodes")


async def _run(options: StandaloneOptions) -> CanaryDrillResult:
    async with temporary_cluster(nodes=3, progress=options.report) as cluster:
        result = CanaryDrillResult(cluster.postgresql_version)
        counts = Counter[str]()
        async with await connect(await cluster.direct_dsn(await wait_for_primary(cluster))) as session:
            await session.execute(
                f"CREATE TABLE public.items AS SELECT id, id / 10 AS category, md5(id::text) AS name "
                f"FROM generate_series(1, {_ROWS}) id; ALTER TABLE public.items ADD PRIMARY KEY (id); "
                "CREATE INDEX ON public.items (category); GRANT SELECT ON public.items TO PUBLIC; "
                "ANALYZE public.items".encode()
            )
            await cluster.wait_for_replay(session)
        ports = [(cluster.read_dsn, ""), (cluster.write_dsn, "-c holdfast.route=auto")] * _READERS_PER_PORT
        readers = [
            asyncio.create_task(_read(dsn, startup, random.Random(options.seed + number), counts))
            for number, (dsn, startup) in enumerate(ports)
        ]
        try:
            await _try_harmful(cluster, options, result)
            await _try_harmless(cluster, options, result)
        finally:
            await cancel_and_wait(*readers)
        result.reads = counts.pop("ok", 0)
        result.errors = dict(counts)
        options.report(f"kept {result.kept} of {len(_HARMLESS)}; {result.reads:,} reads, {counts.total()} errors")
        if counts:
            result.problems.append(f"the readers had errors: {result.errors}")
        return result


CANARY: Final = DrillDefinition(
    "canary",
    "A harmful setting and ten harmless ones are each tried on one standby",
    "`holdfast config set --canary` disables index and bitmap scans, under reads through both ports of the proxy",
    "The harmful setting is rolled back and never reaches the primary. The harmless ones are all kept.",
    _run,
    ("D3",),
)
