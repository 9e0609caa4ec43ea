"""Comparison of the primary with its copies: the CDC streams, the standbys and a restored backup."""

from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

from holdfast_lab.drill.adoption.hosts import wait_for
from holdfast_lab.drill.backup.context import open_restored_server
from holdfast_lab.drill.cdc.checks import check_stream
from holdfast_lab.drill.cdc.consumers import SUBSCRIBER_SLOT, Consumers
from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.fixture_database import FIXTURE_DATABASE, read_fingerprint
from holdfast_lab.drill.hosts.probes import fetch, wait_until
from holdfast_lab.drill.soak import synapse
from holdfast_lab.drill.soak.context import REPOSITORY, TIMEOUTS, SoakContext
from holdfast_lab.sandbox.layout import APP_DATABASE, ClusterLayout, remove_cluster

_DIGESTS: Final = """
SELECT oid::regclass::text, query_to_xml(
    format('SELECT count(*), sum(hashtextextended(t::text, 0)) FROM %s AS t', oid::regclass), true, true, '')::text
  FROM pg_class
 WHERE relkind = 'r' AND relpersistence = 'p' AND relnamespace::regnamespace::text IN ('public', 'drill_soak')
"""


async def check_streams(context: SoakContext, consumers: Consumers, primary: str) -> None:
    """Record what a consumer lacks, has out of order, or must not have."""
    last = (0, 0)
    await context.cluster.sql(f"INSERT INTO changes VALUES {last}", primary)

    async def has_arrived() -> bool:
        return all(last in changes for changes in (await consumers.read_changes()).values())

    problems = context.result.problems
    if not await wait_until(has_arrived, TIMEOUTS.recovery_timeout_s, 1):
        problems.append(f"a consumer has stopped: {consumers.read_logs()}")
    committed = await context.cluster.sql("SELECT writer, number FROM changes", primary)
    for name, changes in (await consumers.read_changes()).items():
        problems += check_stream(name, changes, committed)
        if name == SUBSCRIBER_SLOT and len(set(changes)) < len(changes):
            problems.append("the subscriber applied changes twice")


async def check_copies(context: SoakContext, primary: str, known: Mapping[str, str]) -> None:
    """Record each node and restore that differs from the idle primary, or from the ``known`` parts of its contents."""
    cluster = context.cluster
    expected = {**await _read_contents(partial(cluster.superuser_dsn, primary)), **known}

    def compare(name: str, contents: Mapping[str, str]) -> None:
        if different := sorted({key for key, _ in contents.items() ^ expected.items()}):
            context.result.problems.append(f"{name} differs in {', '.join(different)}")

    await context.repeat("backup", "mark", "end")
    ((lsn,),) = await cluster.sql("SELECT pg_current_wal_flush_lsn()::text", primary)
    has_replayed = f"SELECT 1 WHERE NOT pg_is_in_recovery() OR pg_last_wal_replay_lsn() >= '{lsn}'"
    for node in cluster.nodes:
        await wait_for(partial(cluster.sql, has_replayed, node), f"{node} to replay the WAL")
        compare(node, await _read_contents(partial(cluster.superuser_dsn, node)))

    context.report("restoring the newest backup")
    layout = ClusterLayout(context.scratch_dir / "restored")
    source = f"--from={cluster.bed.shared / REPOSITORY}", f"--key-file={cluster.directory}/secrets/backup-key"
    try:
        if not await context.attempt("restore", *source, f"--dir={layout.root}", "--to-name=end"):
            raise FaultInjectionError(f"the restore failed: {context.result.refusals[-1]}")
        async with open_restored_server(layout, context.scratch_dir / "server") as server:
            compare("the restore", await _read_contents(server.build_dsn))
    finally:
        remove_cluster(layout)


async def _read_contents(build_dsn: Callable[[str], str]) -> dict[str, str]:
    contents = await read_fingerprint(build_dsn(FIXTURE_DATABASE))
    for database in (APP_DATABASE, synapse.DATABASE):
        dsn = build_dsn(database)
        contents |= {f"{database}.{table}": digest for table, digest in await fetch(dsn, _DIGESTS)}
    return contents
