"""The drill ``pitr-across-failovers``: ten changes of primary under load, then six restores that must be exact."""

import asyncio
import contextlib
import os
import signal
import time
from collections.abc import Awaitable, Callable, Iterator
from typing import Final

import psycopg

from holdfast.api.requests import send_request
from holdfast.cluster.switchover import dry_run_switchover, switch_over
from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.model.errors import HoldfastError
from holdfast_lab.drill.adoption.hosts import wait_for
from holdfast_lab.drill.backup.context import BackupDrill, BackupDrillContext
from holdfast_lab.drill.backup.load import Commit, read_commits
from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.results.measurement import make_target

TARGET_ALARM_DELAY_S: Final = 30
_TARGET_KINDS: Final = ("time", "lsn", "xid", "name")
_ARCHIVER_CHANCE_S: Final = 2.5
"""Time that the primary is given to archive a segment that it must not archive."""
_WALSENDERS_QUERY: Final = "SELECT pid FROM pg_stat_replication"
# The lock keeps every writer from committing between the two.
_RESTORE_POINT_QUERY: Final = """
SELECT position, pg_create_restore_point('after-' || position) FROM (SELECT position FROM counter FOR UPDATE) AS locked
"""


class _Scenario:
    """State of one run."""

    def __init__(self, context: BackupDrillContext) -> None:
        self._context = context
        self._cluster = context.cluster
        self._failovers = 0
        self._restore_points: list[int] = []
        """The last position before each restore point."""

    async def run(self) -> None:
        context = self._context
        await context.add_fixture_database()
        async with context.load.run():
            await context.load.wait_for_commits()
            context.report("taking a backup")
            await context.run_command("backup", "create")
            await self._create_restore_point(await context.wait_for_primary())
            await self._crash()
            await self._switch_over()
            await self._take_incremental_backup()
            await self._depose()
            await self._fail_over_during_outage()
            await self._crash()
            await self._take_incremental_backup()
            await self._depose_asynchronous_primary()
            await self._switch_over()
            await self._crash()
        primary = await context.wait_for_primary()
        await context.fetch(primary, "BEGIN; LOCK counter; COMMIT")  # waits for the writers' last statements
        commits = await read_commits(await self._cluster.direct_dsn(primary))
        context.result.lost = len(context.load.acknowledged.keys() - {commit.id for commit in commits})
        context.expect("acknowledged commits that the primary lacks", context.result.lost, 0)
        context.expect("discarded commits on the primary", [c.id for c in commits if c.id < 0], [])
        context.expect("gaps in the archive", (await context.wait_until_archived(primary)).gaps, ())
        context.result.measurements["failovers"] = self._failovers
        await context.run_command("backup", "verify")
        await self._cluster.stop()
        for options, last_position in self._choose_targets(commits):
            await self._check_restore(options, [commit for commit in commits if commit.position <= last_position])

    async def _take_incremental_backup(self) -> None:
        self._context.report("taking an incremental backup")
        backup = await self._context.run_command("backup", "create", "--type=incremental")
        self._context.expect("type of the backup", backup["kind"], "incremental")

    async def _fail_over(self, description: str, inject: Callable[[str], Awaitable[object]]) -> str:
        """Inject a fault into the primary, and return its successor once the cluster is healthy again."""
        context = self._context
        old = await self._context.wait_for_primary()
        self._failovers += 1
        context.report(f"failover {self._failovers}: {description.format(old)}")
        await inject(old)

        async def has_successor() -> bool:
            return await self._cluster.find_serving_primary() not in (None, old)

        await wait_for(has_successor, f"a successor of {old}")
        await context.load.wait_for_commits()
        new = await context.wait_for_primary()
        await self._create_restore_point(new)
        return new

    async def _create_restore_point(self, primary: str) -> None:
        await self._context.load.wait_for_commits(5)
        ((position, _),) = await self._context.fetch(primary, _RESTORE_POINT_QUERY)
        self._restore_points.append(position)

    async def _crash(self) -> str:
        return await self._fail_over("SIGKILL of PostgreSQL on {}", self._cluster.kill_postgres)

    async def _switch_over(self, target: str | None = None) -> str:
        async def is_possible() -> bool:
            with contextlib.suppress(HoldfastError):
                return bool(await dry_run_switchover(self._cluster, target, force=True))
            return False

        async def inject(primary: str) -> None:
            await wait_for(is_possible, f"{primary} to accept a switchover")
            await switch_over(self._cluster, target, force=True)  # the fixture has unlogged rows

        return await self._fail_over(f"switchover from {{}}{f' to {target}' if target else ''}", inject)

    async def _write_unreplicated_segment(self, primary: str) -> int:
        """Freeze replication, commit a row with a negative ID, complete its segment, and return the row's LSN."""
        dsn = await self._cluster.direct_dsn(primary)
        async with await psycopg.AsyncConnection.connect(dsn, autocommit=True) as session:
            await session.execute("SET synchronous_commit = local")
            for (pid,) in await (await session.execute(_WALSENDERS_QUERY)).fetchall():
                os.kill(pid, signal.SIGSTOP)
            await session.execute("INSERT INTO commits VALUES (%s, 0)", (-self._failovers,))
            ((lsn,),) = await (await session.execute("SELECT (pg_switch_wal() - '0/0')::bigint")).fetchall()
        return int(lsn)

    async def _read_archived_lsn(self, node: str) -> int:
        archive = (await self._cluster.agent_client(node).fetch_report()).archive
        return 0 if archive is None else archive.archived_lsn

    async def _depose(self) -> None:
        async def inject(primary: str) -> None:
            await self._context.wait_until_archived(primary)
            lsn = await self._write_unreplicated_segment(primary)
            await asyncio.sleep(_ARCHIVER_CHANCE_S)
            self._context.expect(
                "WAL beyond the quorum is archived", await self._read_archived_lsn(primary) >= lsn, False
            )
            await self._cluster.kill_postgres(primary)

        await self._fail_over("{} completes a segment that no standby receives, and is killed", inject)

    async def _depose_asynchronous_primary(self) -> None:
        """Get a discarded commit into the archive, which only asynchronous replication allows."""
        context = self._context
        cluster = self._cluster

        async def inject(primary: str) -> None:
            await context.load.stop()  # its acknowledged commits would be lost
            await context.fetch(primary, "BEGIN; LOCK counter; SELECT pg_current_xact_id(); COMMIT")
            await send_request(cluster, "/policy", {"durability": "asynchronous", "max_failover_lag_bytes": 1 << 30})
            await wait_for(lambda: self._has_quorum_size(0), "asynchronous replication")
            await wait_for(lambda: self._have_standbys_caught_up(primary), "the standbys to catch up")
            lsn = await self._write_unreplicated_segment(primary)

            async def is_archived() -> bool:
                return await self._read_archived_lsn(primary) >= lsn

            await wait_for(is_archived, "the unreplicated segment to be archived")
            await self._kill_host(primary)
            policy = DEFAULT_POLICY.model_dump(mode="json", include={"durability", "max_failover_lag_bytes"})
            await send_request(cluster, "/policy", policy)
            await wait_for(lambda: self._has_quorum_size(1), "synchronous replication")
            await context.wait_for_primary()
            context.load.start()

        await self._fail_over("{} archives a commit that no standby receives (asynchronous), and is killed", inject)

    async def _kill_host(self, primary: str) -> None:
        """Kill the server and suspend its agent until there is a successor, or the agent would restart the server."""
        agent = self._cluster.read_supervisor_state().processes[primary].process
        if agent is None:
            raise FaultInjectionError(f"the agent of {primary} is not running")

        async def has_successor() -> bool:
            state = await self._cluster.read_cluster_state()
            return state is not None and state.committed.leader.node != primary

        agent.send_signal(signal.SIGSTOP)
        try:
            await self._cluster.kill_postgres(primary)
            await wait_for(has_successor, f"a successor of {primary}")
        finally:
            agent.send_signal(signal.SIGCONT)

    async def _has_quorum_size(self, num_sync: int) -> bool:
        state = await self._cluster.read_cluster_state()
        return state is not None and state.committed.quorum.num_sync == num_sync

    async def _have_standbys_caught_up(self, primary: str) -> bool:
        query = "SELECT count(*) FROM pg_stat_replication WHERE flush_lsn = pg_current_wal_flush_lsn()"
        return await self._context.fetch(primary, query) == [(len(self._cluster.nodes) - 1,)]

    async def _fail_over_during_outage(self) -> None:
        """Fail over three times without a repository, last to a node that was cloned after the outage began."""
        context = self._context
        cluster = self._cluster
        primary = await context.wait_for_primary()

        async def has_alarm() -> bool:
            findings = (await cluster.agent_client(primary).fetch_report()).findings
            return any(finding.code in ("wal_archive_failing", "wal_archive_lagging") for finding in findings)

        context.report("the repository becomes unavailable")
        async with context.repository_outage():
            began_s = time.monotonic()
            await wait_for(has_alarm, "the alarm")
            context.result.measurements["alarm_delay_s"] = delay_s = round(time.monotonic() - began_s, 1)
            context.report(f"{primary} raised an alarm after {delay_s} s")
            context.result.targets.append(make_target("archiving alarm", delay_s, "s", at_most=TARGET_ALARM_DELAY_S))
            await self._crash()
            primary = await self._crash()
            clone = context.random.choice([node for node in cluster.nodes if node != primary])
            context.report(f"cloning {clone} again")
            await context.run_command("node", "reinit", clone)
            await self._switch_over(clone)
            context.report("the repository returns")
        await context.wait_until_archived(clone)

        async def has_fetched() -> bool:
            return any(event.kind == "archive.fetched" and event.source == clone for event in await cluster.events())

        await wait_for(has_fetched, f"{clone} to archive a segment that it lacks")

    def _choose_targets(self, commits: list[Commit]) -> Iterator[tuple[tuple[str, ...], int]]:
        """Yield the options of each restore, with the last position that it must contain."""
        random = self._context.random
        after_backup = [commit for commit in commits if commit.position > self._restore_points[0]]
        for kind in (*_TARGET_KINDS, random.choice(_TARGET_KINDS)):
            commit = random.choice(after_backup)
            point = random.choice(self._restore_points)
            value, last_position = {
                "time": (commit.at.isoformat(), commit.position - 1),
                "lsn": (commit.lsn, commit.position - 1),
                "xid": (str(commit.xid), commit.position),
                "name": (f"after-{point}", point),
            }[kind]
            yield (f"--to-{kind}", value), last_position
        yield (), commits[-1].position

    async def _check_restore(self, options: tuple[str, ...], expected: list[Commit]) -> None:
        context = self._context
        target = " ".join(options) or "the end of the archive"
        actual = await context.restore(*options)
        missing = set(expected) - set(actual)
        extra = set(actual) - set(expected)
        context.report(f"restore to {target}: {len(actual)} commits, {len(missing)} missing, {len(extra)} unexpected")
        context.expect(f"missing and unexpected commits in the restore to {target}", (len(missing), len(extra)), (0, 0))


PITR_ACROSS_FAILOVERS: Final = BackupDrill(
    "pitr-across-failovers",
    "Point-in-time recovery after ten changes of primary",
    "SIGKILL of the primary, also with unreplicated commits; switchovers; a repository outage; a new clone",
    "Restores to five random targets and to the end contain exactly the expected commits and objects.",
    lambda context: _Scenario(context).run(),
    scenarios=("C1", "C2"),
)
