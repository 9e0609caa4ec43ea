"""The scenario of ``game-day``: scheduled game days under load, and game days that must be refused."""

import asyncio
import contextlib
import itertools
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

import psycopg

from holdfast.api.requests import send_request
from holdfast.cluster.status import read_status
from holdfast.core.model.errors import HoldfastError
from holdfast.features.incident.operations import read_incident_log
from holdfast.features.slo.operations import read_game_days, read_slo_report, start_game_day, wait_for_game_day
from holdfast.features.slo.settings import GameDayFault
from holdfast.features.slo.types import GameDay, GameDayResult, GameDayTrigger
from holdfast.system.tasks import cancel_and_wait
from holdfast_lab.drill.adoption.hosts import wait_for
from holdfast_lab.drill.cdc.scenario import wait_for_primary
from holdfast_lab.drill.hosts.probes import fetch
from holdfast_lab.drill.results.measurement import Measurement
from holdfast_lab.drill.standalone import DrillDefinition
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.startup import temporary_cluster

_WRITERS: Final = 4
_WRITE_INTERVAL_S: Final = 0.02
_EARLIER_REQUESTS: Final = 10_000
"""Traffic before the first fault. Without it, a few interrupted statements would spend the whole error budget."""
_SCHEDULE_LEAD_S: Final = 6
_SLOW_CLIENTS: Final = 40


@dataclass(slots=True)
class GameDayDrillResult:
    """The result of one run, which has passed if there are no ``problems``."""

    postgresql: str = ""
    acknowledged: int = 0
    lost: int = 0
    history: tuple[GameDay, ...] = ()
    problems: list[str] = field(default_factory=list)
    targets: list[Measurement] = field(default_factory=list)


async def run_game_day_drill(report: Callable[[str], None]) -> GameDayDrillResult:
    """Run the drill once on a temporary cluster. Raises `HoldfastError` if a step fails or times out."""
    async with temporary_cluster(nodes=3, progress=report) as cluster:
        return await _Scenario(cluster, report).run()


class _Scenario:
    """State of one run."""

    def __init__(self, cluster: LocalCluster, report: Callable[[str], None]) -> None:
        self._cluster = cluster
        self._report = report
        self._acknowledged: dict[tuple[int, int], float] = {}
        """Unix time of each acknowledgement, by row."""
        self._result = GameDayDrillResult(cluster.postgresql_version)

    def _require(self, condition: object, problem: str) -> None:
        if not condition:
            self._result.problems.append(problem)

    async def run(self) -> GameDayDrillResult:
        cluster = self._cluster
        result = self._result
        await fetch(cluster.write_dsn, "CREATE TABLE writes (writer int, number int, PRIMARY KEY (writer, number))")
        await self._repeat("SELECT 1", _EARLIER_REQUESTS)
        await self._expect_refusal("does not permit")
        await send_request(cluster, "/policy", {"game_day_faults": list(GameDayFault)})
        writers = [asyncio.create_task(self._write(writer)) for writer in range(_WRITERS)]
        try:
            await self._check_unhealthy()
            for fault in GameDayFault:
                await self._check_scheduled(fault)
        finally:
            await cancel_and_wait(*writers)
        await self._check_spent_budget()
        result.history = await read_game_days(cluster)
        result.acknowledged = len(self._acknowledged)
        result.lost = len(self._acknowledged.keys() - set(await fetch(cluster.write_dsn, "SELECT * FROM writes")))
        self._require(not result.lost, f"{result.lost} acknowledged writes are missing")
        results = [day.result.value for day in result.history]
        self._require(results == ["refused", "refused", "passed", "passed", "refused"], f"the history is {results}")
        log = await read_incident_log(cluster)
        marks = [incident.history.game_day for incident in log.incidents]
        self._require(marks == [True, True], f"expected two incidents that are marked as game days, not {marks}")
        self._require(all(e.kind != "quarantine.added" for e in log.events), "a query was quarantined")
        return result

    async def _repeat(self, query: str, count: int) -> None:
        async with await psycopg.AsyncConnection.connect(self._cluster.write_dsn, autocommit=True) as session:
            for _ in range(count):
                await session.execute(query.encode())

    async def _write(self, writer: int) -> None:
        numbers = itertools.count()
        while True:
            with contextlib.suppress(psycopg.Error):
                async with await psycopg.AsyncConnection.connect(self._cluster.write_dsn, autocommit=True) as session:
                    for number in numbers:
                        await session.execute("INSERT INTO writes VALUES (%s, %s)", (writer, number))
                        self._acknowledged[writer, number] = time.time()
                        await asyncio.sleep(_WRITE_INTERVAL_S)
            await asyncio.sleep(_WRITE_INTERVAL_S)

    async def _wait_for_health(self, *, is_healthy: bool) -> None:
        async def has_changed() -> bool:
            return (await read_status(self._cluster)).healthy == is_healthy

        await wait_for(has_changed, f"the cluster to be {'healthy' if is_healthy else 'unhealthy'}")

    async def _expect_refusal(self, reason: str) -> None:
        await wait_for_primary(self._cluster)
        try:
            message = await start_game_day(self._cluster, GameDayFault.CRASH)
        except HoldfastError as error:
            message = str(error)
        self._report(message)
        self._require(reason in message, f"expected a refusal with {reason!r}, not: {message}")

    async def _check_unhealthy(self) -> None:
        primary = await wait_for_primary(self._cluster)
        dsn = await self._cluster.direct_dsn(next(node for node in self._cluster.nodes if node != primary))
        await fetch(dsn, "SELECT pg_wal_replay_pause()")
        await self._wait_for_health(is_healthy=False)
        await self._expect_refusal("is not healthy")
        await fetch(dsn, "SELECT pg_wal_replay_resume()")

    async def _check_scheduled(self, fault: GameDayFault) -> None:
        cluster = self._cluster
        await self._wait_for_health(is_healthy=True)
        count = len(await read_game_days(cluster))
        due_s = int(time.time()) + _SCHEDULE_LEAD_S
        schedule = time.strftime("%H:%M:%S", time.gmtime(due_s))
        await send_request(cluster, "/policy", {"game_day_schedule": schedule})
        self._report(f"a {fault} is scheduled for {schedule} UTC")

        async def has_started() -> bool:
            return len(await read_game_days(cluster)) > count

        await wait_for(has_started, "the scheduled game day")
        day = (await read_game_days(cluster))[-1]
        day = await wait_for_game_day(cluster) if day.result is GameDayResult.RUNNING else day
        times_s = [due_s, *(at_s for at_s in self._acknowledged.values() if at_s > due_s), time.time()]
        stall_ms = round(1000 * max(later - earlier for earlier, later in itertools.pairwise(times_s)))
        rpo = f"at most {day.max_rpo_ms} ms" if day.rpo_ms is None else f"{day.rpo_ms} ms"
        self._report(f"{day.result}: RTO {day.rto_ms} ms (the clients measured {stall_ms} ms), RPO {rpo}. {day.reason}")
        self._require((day.fault, day.trigger) == (fault, GameDayTrigger.SCHEDULE), f"unexpected game day: {day}")
        self._require(day.started_at_ms >= 1000 * due_s, "the game day started early")
        self._require(day.rto_ms is not None, "the game day has no RTO")
        self._require((day.rpo_ms, day.max_rpo_ms) != (None, None), "the game day has no RPO")
        self._require(day.new_primary == await wait_for_primary(cluster), "the game day names the wrong primary")

    async def _check_spent_budget(self) -> None:
        await self._wait_for_health(is_healthy=True)
        self._report("spending the latency budget with slow queries")

        async def is_spent() -> bool:
            await asyncio.gather(*(self._repeat("SELECT pg_sleep(0.6)", 2) for _ in range(_SLOW_CLIENTS)))
            _, latency = (await read_slo_report(self._cluster)).objectives
            return latency.is_spent

        await wait_for(is_spent, "the latency budget to be spent")
        await self._expect_refusal("latency error budget is spent")


GAME_DAY: Final = DrillDefinition(
    name="game-day",
    title="Scheduled game days run under load, and unsafe ones are refused",
    fault="a scheduled switchover and crash; paused replay on a standby; slow queries that spend the budget",
    proves="Each runs once, loses no write and enters the history; none runs when unhealthy or out of budget.",
    scenarios=("E3", "E5"),
    run=lambda options: run_game_day_drill(options.report),
)
