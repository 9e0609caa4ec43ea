"""The same trouble twice on one cluster: without what Holdfast does about it, and with it."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from itertools import chain
from typing import Any, Final

from holdfast.drill.overload.climb import BACK_S, CLOSE_LOOK_S, PEAK_S, problems_of, steps_of, throughput_back
from holdfast.drill.overload.cold import chill_standbys
from holdfast.drill.overload.cores import available, idle_s, keep_apart
from holdfast.drill.overload.crowd import SHED, Answer, Crowd, Felt, Report
from holdfast.drill.overload.server_count import counted, most_of
from holdfast.drill.overload.shop import PAY, open_shop
from holdfast.drill.overload.source import source
from holdfast.drill.result import Climb, ServerCount
from holdfast.drill.scenario import Action, NotInjected, Scene
from holdfast.local.layout import APP_DATABASE, APP_USER
from holdfast.local.orders import order
from holdfast.model.errors import StoreUnavailable

COMPARISON: Final = "comparison"
"""Under this name the scene keeps what was found."""
CRITICAL: Final = "pay"
"""application_name of the critical clients."""
CRITICAL_CLIENTS = 32
NORMAL_SHARE = 0.3
"""Of the capacity that was measured just before, what the critical clients ask for."""

CAPACITY_S, NORMAL_S = 5.0, 10.0
"""What is normal is measured before each half, and counts where it was calmer."""
BEFORE_S = 2.0
"""Of the critical load alone, before the trouble begins."""
SETTLED_S, JUDGED_S = 10.0, 8.0
"""So long after its beginning the trouble must be under control, and so long it is looked at then."""
FIRST_S = 0.5
"""Left out of capacity and normal: caches and plans."""

TPS_RATIO_MIN, P99_RATIO_MAX = 0.9, 3.0
"""What the critical clients must keep with protection on."""
GENERATOR_SHARE_MAX = 0.8
"""A generator that used more of its core measured itself."""
IDLE_SHARE_MAX = 0.25
"""A server whose core had more time left at capacity was not what bounded it."""

UNPROTECTED: Final[Mapping[str, object]] = {"admission": False, "quarantine": "off", "breaker_failures": 0}


@dataclass(frozen=True, slots=True)
class Trouble:
    """What comes on top of the critical load."""

    words: str
    crowds: tuple[Crowd, ...]
    """One of the name `CRITICAL` is of critical clients that have to log in meanwhile."""
    protection: Mapping[str, object]
    """Changes of the policy, as `holdfast policy set` takes them."""
    payment: str = PAY
    """What the critical clients do."""
    strikes: tuple[Action, ...] = ()
    """What happens when the crowds begin."""
    failovers_max: int = 0
    """With protection on."""
    past_the_proxy: bool = False
    """Whether the crowds go straight to the primary while protection is off: as without a proxy."""
    unprotected: Mapping[str, object] = field(default_factory=lambda: UNPROTECTED)
    """The policy of the other half."""
    unit: str = "payments"
    """What the critical clients get."""
    lasts_s: float = SETTLED_S + JUDGED_S
    """All of it from `SETTLED_S` on is judged."""
    is_peak: bool = False
    """Whether the crowds are there before the strikes, standbys are cold, and the ramp is tried by itself as well."""


@dataclass(frozen=True, slots=True)
class Half:
    """One of the two ways. Times are Unix milliseconds."""

    felt: Felt
    """From `SETTLED_S` on."""
    whole: Felt
    """Since the trouble began."""
    failovers: int
    began_ms: float
    answers: Sequence[Answer]
    """Of the critical clients."""
    normal: Felt
    """Of the same clients alone, just before."""
    servers: ServerCount | None = None
    others_tps: float | None = None
    """Of the crowds, since the trouble began."""


@dataclass(frozen=True, slots=True)
class Comparison:
    """What was found."""

    trouble: Trouble
    capacity_tps: float | None
    """None: the critical clients ask as fast as they are answered."""
    unprotected: Half
    protected: Half
    climb: Climb | None = None

    @property
    def normal(self) -> Felt:
        """The calmer one of what was before either half: the second may still feel the first."""
        return min(self.unprotected.normal, self.protected.normal, key=lambda felt: felt.p99_ms)

    def ratios(self, half: Half) -> tuple[float, float]:
        """Throughput and 99th percentile of the critical clients, relative to normal."""
        return half.felt.tps / self.normal.tps, half.felt.p99_ms / self.normal.p99_ms

    def problems(self) -> list[str]:
        """What the protection did not keep; and a trouble that was none."""
        tps_ratio, p99_ratio = self.ratios(self.protected)
        found = []
        if tps_ratio < TPS_RATIO_MIN:
            found.append(f"with protection on, critical clients kept {tps_ratio:.0%} of their throughput, not 90 %")
        if p99_ratio > P99_RATIO_MAX:
            found.append(f"with protection on, critical clients waited {p99_ratio:.1f} times as long as normal (p99)")
        whole = self.protected.whole
        if whole.refused:
            found.append(f"with protection on, {whole.refused} statements of critical clients were refused")
        if whole.failed and not self.trouble.failovers_max:
            found.append(f"with protection on, {whole.failed} statements of critical clients failed")
        if whole.stale:
            found.append(f"with protection on, {whole.stale} reads showed less than their client had written")
        if self.protected.failovers > self.trouble.failovers_max:
            found.append(f"with protection on, the cluster failed over {self.protected.failovers} times")
        if self.protected.servers is not None and self.protected.servers.is_full:
            found.append(f"with protection on, {self.protected.servers}")
        found += problems_of(self.climb) if self.climb is not None else []
        tps_ratio, p99_ratio = self.ratios(self.unprotected)
        off = self.unprotected.whole
        if tps_ratio >= TPS_RATIO_MIN and p99_ratio <= P99_RATIO_MAX and not off.refused and not off.stale:
            found.append("with protection off nothing became worse: this was no trouble, and proves nothing")
        return found


@dataclass(frozen=True, slots=True)
class Compare(Action):
    """Measure capacity and normal, then the trouble with protection off and on."""

    trouble: Trouble

    @property
    def words(self) -> str:
        """See `Action`."""
        return self.trouble.words

    async def perform(self, scene: Scene) -> None:
        """See `Action`."""
        found = await Measurement(scene, self.trouble).run()
        scene.keep(COMPARISON, found)
        scene.kept.pop("fault_at_ms", None)  # of a strike: what began first is the load
        for problem in found.problems():
            scene.problem(problem)


@dataclass(slots=True)
class Measurement:
    """One run of `Compare`."""

    scene: Scene
    trouble: Trouble
    _pinned: tuple[str, int] | None = None
    _capacity: float = 0.0

    async def run(self) -> Comparison:
        """All of it; raises NotInjected if it says nothing."""
        scene = self.scene
        await open_shop(scene.cluster.write_dsn, scene.workload.schema)
        scene.undo.append(self._reset)
        async with self._cores():
            await self._reset()  # proxies get to know what is usual
            scene.tell("nothing yet: how much can the server do?")
            self._capacity = await self._capacity_tps()
            scene.note(f"capacity: {self._capacity:.0f} payments a second")
            critical = self._at_shop(replace(self._paying, capacities=NORMAL_SHARE))
            unprotected = await self._half(critical, protected=False)
            protected = await self._half(critical, protected=True)
            climb = await self._climb(critical) if self.trouble.is_peak else None
        return Comparison(self.trouble, self._capacity, unprotected, protected, climb)

    # -- parts ----------------------------------------------------------------------------------------------------

    @property
    def _paying(self) -> Crowd:
        return Crowd(CRITICAL, self.trouble.payment, CRITICAL_CLIENTS)

    def _at_shop(self, crowd: Crowd) -> Crowd:
        rate_per_s = crowd.rate_per_s + crowd.capacities * self._capacity
        return replace(
            crowd, statement=crowd.statement.replace("{shop}", self.scene.workload.schema), rate_per_s=rate_per_s
        )

    async def _capacity_tps(self) -> float:
        """What the server does when everybody asks again at once; raises NotInjected if it was not the server."""
        core = min(available())
        before_s, began_s = idle_s(core), time.monotonic()
        answers = await self._alone(self._at_shop(self._paying), CAPACITY_S)
        idle_share = (idle_s(core) - before_s - (time.monotonic() - began_s - CAPACITY_S)) / CAPACITY_S
        if idle_share > IDLE_SHARE_MAX:
            raise NotInjected(
                f"the server's core was idle for {idle_share:.0%} of the time: something else is too slow"
            )
        ends_ms = answers[-1].at_ms
        return Felt.of(answers, ends_ms - 1000 * (CAPACITY_S - FIRST_S), ends_ms).tps

    async def _alone(self, crowd: Crowd, lasts_s: float) -> Sequence[Answer]:
        async with source(self.scene.cluster.write_dsn, [crowd], seed=1) as clients:
            clients.go(lasts_s)
            report = await clients.report()
        return _believed(report)[crowd.name]

    async def _prepare(self) -> int:
        """A whole cluster with the default policy; returns its epoch. Raises NotInjected."""
        await self._reset()
        if not await self.scene.cluster.wait_until_whole(60.0):
            raise NotInjected("the cluster was not whole again within 60 s after the trouble")
        if self.trouble.is_peak:
            await chill_standbys(self.scene)
        return (await self.scene.register()).epoch

    async def _strike(self) -> None:
        for strike in self.trouble.strikes:
            await strike.perform(self.scene)
            self.scene.note(await strike.proof(self.scene))

    async def _half(self, critical: Crowd, *, protected: bool) -> Half:
        scene, trouble, epoch = self.scene, self.trouble, await self._prepare()
        async with AsyncExitStack() as sources:
            dsn = scene.cluster.write_dsn
            paying = await sources.enter_async_context(source(dsn, [critical], seed=2))
            crowds = [self._at_shop(crowd) for crowd in trouble.crowds]
            way = await self._straight() if trouble.past_the_proxy and not protected else dsn
            others = await sources.enter_async_context(source(way, crowds, seed=3, gives_way=True))
            looks = await sources.enter_async_context(counted(scene, [each.name for each in (critical, *crowds)]))
            scene.tell("nothing but the critical clients: what is normal?")
            paying.go(NORMAL_S + BEFORE_S + trouble.lasts_s)
            normal_ms = time.time() * 1000
            await asyncio.sleep(NORMAL_S)
            await self._policy(protected=protected)
            ahead_s = BEFORE_S if trouble.is_peak else 0.0
            await asyncio.sleep(BEFORE_S - ahead_s)
            others.go(ahead_s + trouble.lasts_s)
            await asyncio.sleep(ahead_s)
            scene.tell(f"{trouble.words}, with protection {'on' if protected else 'off'}")
            began_ms = time.time() * 1000
            await self._strike()
            answers = _believed(await paying.report())[critical.name]
            other = dict(_believed(await others.report()))
        for crowd in crowds:
            if crowd.newcomers and (came := len(other[crowd.name])) < crowd.clients:
                raise NotInjected(f"the load generator had time for {came} of {crowd.clients} connections only")
        judged_ms, ends_ms = began_ms + 1000 * SETTLED_S, began_ms + 1000 * trouble.lasts_s
        felt, whole = Felt.of(answers, judged_ms, ends_ms), Felt.of(answers, began_ms, ends_ms)
        normal = Felt.of(answers, normal_ms + 1000 * FIRST_S, normal_ms + 1000 * NORMAL_S)
        if logins := other.pop(CRITICAL, ()):
            whole = with_logins(whole, logins)
            longest_ms = max(login.took_ms for login in logins)
            scene.note(f"critical clients that log in: {_counted(logins)}, within {longest_ms / 1000:.1f} s")
        others_tps = round(Felt.of([*chain(*other.values())], began_ms, ends_ms).tps, 1)
        scene.note(f"normal: {_figures(normal)}")
        scene.note(
            f"protection {'on' if protected else 'off'}: {_figures(felt)}, {whole.refused} refused, "
            f"{whole.failed} failed"
        )
        scene.note(str(servers := most_of([look for look in looks if look.at_ms >= began_ms])))
        for name, theirs in other.items():
            scene.note(f"{name}: {_counted(theirs)}")
        return Half(felt, whole, await self._failovers(epoch), began_ms, answers, normal, servers, others_tps)

    async def _climb(self, critical: Crowd) -> Climb:
        """Once more, with crowds that never pause, and no bound: below a narrow one there is nothing to climb."""
        scene, epoch = self.scene, await self._prepare()
        await order(scene.hosted, "/policy", {"classes": {"critical": {"application_names": [critical.name]}}})
        crowds = [critical, *(self._at_shop(replace(crowd, capacities=0)) for crowd in self.trouble.crowds)]
        async with (
            source(scene.cluster.write_dsn, crowds, seed=4) as clients,
            counted(scene, [crowd.name for crowd in crowds], CLOSE_LOOK_S) as looks,
        ):
            scene.tell("as much load as the server bears, and no bound but the ramp")
            clients.go(PEAK_S + BACK_S)
            await asyncio.sleep(PEAK_S)
            scene.tell(f"{self.trouble.words}, and a minute to see the throughput come back")
            lost_ms = time.time() * 1000
            await self._strike()
            answers = _believed(await clients.report())
        leader = (await scene.register()).committed.leader.node
        peak_tps, back_ms = throughput_back(chain(*answers.values()), lost_ms)
        for crowd in crowds:
            scene.note(f"{crowd.name}: {_counted(answers[crowd.name])}")
        return Climb(
            steps=steps_of(await scene.cluster.events(), [look for look in looks if look.node == leader], lost_ms),
            peak_tps=peak_tps,
            back_ms=back_ms,
            critical_refused=sum(answer.error in SHED for answer in answers[critical.name]),
            failovers=await self._failovers(epoch),
            servers=most_of(looks),
        )

    async def _straight(self) -> str:
        """The application's way to the primary without a proxy."""
        hosted = self.scene.hosted
        leader = (await self.scene.register()).committed.leader.node
        port, address = hosted.file.ports.nodes[leader].postgres, hosted.file.address(leader)
        return hosted.dsn(port, APP_USER, "app", APP_DATABASE, address)

    async def _failovers(self, epoch: int) -> int:
        events = await self.scene.cluster.events()
        return len({event.epoch for event in events if event.kind == "epoch.serving" and event.epoch > epoch})

    # -- policy ---------------------------------------------------------------------------------------------------

    async def _policy(self, *, protected: bool) -> None:
        if protected:
            changes = {**dict.fromkeys(UNPROTECTED), **self.trouble.protection}
        else:
            changes = {**without(self.trouble.protection), **UNPROTECTED}
        await order(self.scene.hosted, "/policy", changes)

    async def _reset(self) -> None:
        await order(self.scene.hosted, "/policy", {**without(self.trouble.protection), **dict.fromkeys(UNPROTECTED)})

    # -- cores ----------------------------------------------------------------------------------------------------

    async def _server(self) -> int:
        """The postmaster of whoever leads, on a core of its own; raises NotInjected."""
        hosted = self.scene.hosted
        leader = (await self.scene.register()).committed.leader.node
        postmaster = hosted.postmaster(leader)
        if postmaster is None:
            raise NotInjected(f"{leader} leads and does not run")
        if self._pinned != (leader, postmaster.pid):
            supervisors = [process.pid for name in hosted.hosts if (process := hosted.supervisor(name)) is not None]
            keep_apart(postmaster.pid, supervisors)
            self._pinned = leader, postmaster.pid
        return postmaster.pid

    @asynccontextmanager
    async def _cores(self) -> AsyncIterator[None]:
        """Whoever leads has a core of its own until the block ends."""

        async def keep() -> None:
            while True:
                with suppress(NotInjected, StoreUnavailable):  # in the middle of a failover
                    await self._server()
                await asyncio.sleep(0.2)

        await self._server()
        task = asyncio.create_task(keep())
        try:
            yield
        finally:
            task.cancel()
            await asyncio.wait([task])


def with_logins(felt: Felt, logins: Sequence[Answer]) -> Felt:
    """A critical client that has not got in by the end is refused, whether or not he was told so."""
    return replace(felt, refused=felt.refused + sum(bool(login.error) for login in logins))


def without(protection: Mapping[str, object]) -> dict[str, Any]:
    """The changes of a policy that take others back."""
    classes = protection.get("classes")
    names = classes if isinstance(classes, Mapping) else {}
    return {**dict.fromkeys(protection), **({"classes": dict.fromkeys(names)} if names else {})}


def _believed(report: Report) -> Mapping[str, Sequence[Answer]]:
    """The answers; raises NotInjected if their generator was what bounded them."""
    if report.cpu_share > GENERATOR_SHARE_MAX:
        raise NotInjected(f"the load generator used {report.cpu_share:.0%} of its core: it measured itself")
    return report.answers


def _figures(felt: Felt) -> str:
    return f"{felt.tps:.0f} payments/s, median {felt.p50_ms:.1f} ms, 99th percentile {felt.p99_ms:.1f} ms"


def _counted(answers: Sequence[Answer]) -> str:
    counts: dict[str, int] = {}
    for answer in answers:
        counts[answer.error or "done"] = counts.get(answer.error or "done", 0) + 1
    return (
        ", ".join(f"{count} {what}" for what, count in sorted(counts.items(), key=lambda each: -each[1])) or "nothing"
    )
