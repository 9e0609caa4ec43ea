"""A standby that falls behind while clients read what they have just written, without protection and with it.

Without: the application reads on the read-only port, and no standby is too far behind to be read from. With: sessions
have ``route=auto``, and a standby that is behind by more than the bound leaves until it has kept up for a while.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import Final

from holdfast.drill.faults.reads import CatchUp, FallBehind
from holdfast.drill.overload.compare import (
    BEFORE_S,
    COMPARISON,
    FIRST_S,
    JUDGED_S,
    NORMAL_S,
    SETTLED_S,
    Comparison,
    Half,
    Trouble,
    without,
)
from holdfast.drill.overload.crowd import Felt
from holdfast.drill.pairs import Count, Pairs
from holdfast.drill.scenario import Action, Drill, Expectation, Load, NotInjected, Role, Scene, Step
from holdfast.local.orders import order
from holdfast.local.ramp import read_proxy
from holdfast.model.errors import HoldfastError

LAG_MAX_MS, BACK_MS = 1000, 2000
LATE_MS = 3000
"""A proxy looks four times a second; on a busy machine it is later."""
NORMAL_MAX_MS = 2000
BACK_WITHIN_S = 30.0
LOOK_S = 0.1
CLIENTS = 8
THINK_MS = 100.0
"""Up to so long passes between a write and its read."""

BEHIND: Final = Trouble(
    "a standby replays nothing any more, while clients read what they have just written",
    (),
    {"read_lag_max_ms": LAG_MAX_MS, "read_back_ms": BACK_MS},
    unprotected={"read_lag_max_ms": 600_000},
    unit="right answers",
)


@dataclass(frozen=True, slots=True)
class Look:
    """What a proxy said of one standby, and when (Unix milliseconds)."""

    at_ms: float
    is_read_from: bool
    left: int
    """How often it had left."""


@dataclass(slots=True)
class Membership:
    """Whether a standby left those that are read from when it fell behind, and when it came back."""

    looks: list[Look] = field(default_factory=list)
    paused_ms: float = 0.0
    resumed_ms: float = 0.0

    @property
    def left_after_ms(self) -> float | None:
        """Since it replayed nothing any more."""
        return next(
            (k.at_ms - self.paused_ms for k in self.looks if not k.is_read_from and k.at_ms >= self.paused_ms), None
        )

    @property
    def back_after_ms(self) -> float | None:
        """Since it replayed again."""
        return next(
            (k.at_ms - self.resumed_ms for k in self.looks if k.is_read_from and k.at_ms >= self.resumed_ms), None
        )

    def problems(self) -> list[str]:
        """What is wrong with that."""
        left_ms, back_ms = self.left_after_ms, self.back_after_ms
        if left_ms is None:
            return ["the standby that replayed nothing was read from all the time"]
        found = []
        if not LAG_MAX_MS <= left_ms <= LAG_MAX_MS + LATE_MS:
            found.append(f"the standby left {left_ms:.0f} ms after it had replayed last; the bound is {LAG_MAX_MS} ms")
        if back_ms is None:
            found.append(f"the standby replayed again, and was not read from within {BACK_WITHIN_S:g} s")
        elif back_ms < BACK_MS:
            found.append(f"the standby was read from after {back_ms:.0f} ms, before it had kept up for {BACK_MS} ms")
        if (times := self.looks[-1].left - self.looks[0].left) > 1:
            found.append(f"the standby came and went: it left {times} times")
        return found


@dataclass(frozen=True, slots=True)
class CompareReads(Action):
    """Measure what is normal, then the same standby falls behind with protection off and on."""

    @property
    def words(self) -> str:
        """See `Action`."""
        return BEHIND.words

    async def perform(self, scene: Scene) -> None:
        """See `Action`."""

        async def reset() -> None:
            await order(scene.hosted, "/policy", without({**BEHIND.protection, **BEHIND.unprotected}))

        scene.undo.append(reset)
        scene.undo.append(lambda: CatchUp(Role.STANDBY).perform(scene))
        scene.tell("nothing yet: what is normal?")
        async with _reading(scene, protected=True) as pairs:
            await asyncio.sleep(NORMAL_S)
            now_ms = time.time() * 1000
            normal = Felt.of(pairs.answers, now_ms - 1000 * (NORMAL_S - FIRST_S), now_ms)
        scene.note(f"normal: {normal.tps:.0f} right answers a second, 99th percentile {normal.p99_ms:.1f} ms")
        if normal.p99_ms > NORMAL_MAX_MS:
            raise NotInjected(
                f"one client in a hundred waits for {normal.p99_ms:.0f} ms before anything happens: this machine has "
                "too much other work to compare anything"
            )
        unprotected = await self._half(scene, normal, protected=False)
        protected = await self._half(scene, normal, protected=True)
        found = Comparison(BEHIND, None, unprotected, protected)
        scene.keep(COMPARISON, found)
        for problem in found.problems():
            scene.problem(problem)

    async def _half(self, scene: Scene, normal: Felt, *, protected: bool) -> Half:
        scene.tell(f"{BEHIND.words}, with protection {'on' if protected else 'off'}")
        await order(scene.hosted, "/policy", dict(BEHIND.protection if protected else BEHIND.unprotected))
        node, epoch = await scene.node(Role.STANDBY), (await scene.register()).epoch
        await _until_read_from(scene, node)
        membership = Membership()
        async with _reading(scene, protected=protected) as pairs, _watched(scene, node, membership):
            await asyncio.sleep(BEFORE_S)
            began_ms = membership.paused_ms = time.time() * 1000
            fault = FallBehind(Role.STANDBY)
            await fault.perform(scene)
            scene.note(await fault.proof(scene))
            await asyncio.sleep(SETTLED_S + JUDGED_S - (time.time() * 1000 - began_ms) / 1000)
            judged_ms = began_ms + 1000 * SETTLED_S
            ends_ms = judged_ms + 1000 * JUDGED_S
            membership.resumed_ms = time.time() * 1000
            await CatchUp(Role.STANDBY).perform(scene)
            if protected:
                await _until_back(membership)
            await pairs.stop()
        if protected:
            await _judge(scene, pairs, membership)
        felt, whole = Felt.of(pairs.answers, judged_ms, ends_ms), Felt.of(pairs.answers, began_ms, ends_ms)
        scene.note(
            f"protection {'on' if protected else 'off'}: {felt.tps:.0f} right answers a second, 99th percentile "
            f"{felt.p99_ms:.1f} ms, {whole.stale} stale, {whole.failed} failed"
        )
        return Half(felt, whole, (await scene.register()).epoch - epoch, began_ms, pairs.answers, normal)


@asynccontextmanager
async def _reading(scene: Scene, *, protected: bool) -> AsyncIterator[Pairs]:
    """Clients that write and read, through both proxies: a token of one is read through the other."""
    hosted = scene.hosted
    pairs = Pairs(
        (hosted.write_dsn, hosted.write_dsn_turned),
        clients=CLIENTS,
        schema=f"{scene.workload.schema}_pairs",
        think_ms=THINK_MS,
        read_dsn=None if protected else hosted.read_dsn,
    )
    await pairs.setup()
    pairs.start()
    try:
        yield pairs
    finally:
        await pairs.close()


async def _look(scene: Scene, node: str) -> tuple[Look, float | None] | None:
    """What the first proxy says of a standby, and how far it is behind; None if it knows nothing of it."""
    said = (await read_proxy(scene.hosted))["reads"]["standbys"]
    for standby in said:
        if standby["node"] == node:
            return Look(time.time() * 1000, standby["read_from"], standby["left"]), standby["lag_ms"]
    return None


async def _until_read_from(scene: Scene, node: str) -> None:
    """The standby has caught up and is read from; raises NotInjected."""
    with suppress(TimeoutError):
        async with asyncio.timeout(BACK_WITHIN_S):
            while True:
                seen = await _look(scene, node)
                if seen is not None and seen[0].is_read_from and seen[1] is not None and seen[1] < LAG_MAX_MS / 2:
                    return
                await asyncio.sleep(LOOK_S)
    raise NotInjected(f"{node} is not read from before anything happens to it: it cannot be seen to leave")


@asynccontextmanager
async def _watched(scene: Scene, node: str, membership: Membership) -> AsyncIterator[None]:
    """Note what the proxy says of the standby until the block ends."""

    async def watch() -> None:
        while True:
            with suppress(HoldfastError):  # one answer that is late
                if (seen := await _look(scene, node)) is not None:
                    membership.looks.append(seen[0])
            await asyncio.sleep(LOOK_S)

    task = asyncio.create_task(watch())
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])


async def _until_back(membership: Membership) -> None:
    with suppress(TimeoutError):
        async with asyncio.timeout(BACK_WITHIN_S):
            while membership.back_after_ms is None:  # noqa: ASYNC110 - the proxy is asked, not watched
                await asyncio.sleep(LOOK_S)


async def _judge(scene: Scene, pairs: Pairs, membership: Membership) -> None:
    """With protection on: nobody was shown less than what he had written, and standbys answered."""
    for name, count in (("in the session that wrote", pairs.session), ("by token", pairs.token)):
        _judge_count(scene, name, count)
    on_standbys = await pairs.read_on([await scene.cluster.direct_dsn(node) for node in scene.standbys])
    share = 100 * on_standbys / pairs.made if pairs.made else 0.0
    scene.note(f"{pairs.made} pairs of a write and a read; standbys answered {on_standbys} reads ({share:.0f} %)")
    if not on_standbys:
        scene.problem("no standby answered a read, although one was up to date all the time")
    if membership.left_after_ms is not None and membership.back_after_ms is not None:
        scene.note(
            f"the standby was not read from any more {membership.left_after_ms:.0f} ms after it had replayed last, and "
            f"again {membership.back_after_ms:.0f} ms after it went on"
        )
    for problem in membership.problems():
        scene.problem(problem)


def _judge_count(scene: Scene, name: str, count: Count) -> None:
    scene.note(f"{name}: {count.pairs} pairs, {count.stale} stale, {count.errors} errors")
    if not count.pairs:
        scene.problem(f"{name}: no pair was made")
    if count.stale or count.errors:
        scene.problem(f"{name}: {count.stale} stale reads, {count.errors} errors: {'; '.join(count.examples)}")


REPLICA_LAG = Drill(
    "replica-lag",
    "A standby falls behind while clients read what they have just written",
    "nobody is shown less than what he has written; the standby is left out until it has kept up for a while",
    steps=(Step(CompareReads()),),
    expect=Expectation(failover=False, stall_ms=1000, worst_stall_ms=1000),
    load=Load(writers=4, readers=2, fresh_readers=1, long_writers=0, idle=10, rate_per_s=40),
    watch_s=0.0,
    scenarios=("B4",),
)
