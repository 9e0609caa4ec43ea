"""Of many who wait for a primary the first goes alone."""

from __future__ import annotations

import asyncio

from holdfast.proxy.endpoint.holds import FirstAttemptLatch


async def go(
    vanguard: FirstAttemptLatch, version: int | None, seen: list[str], name: str, until: asyncio.Event
) -> None:
    async with vanguard.attempt(version):
        seen.append(name)
        await until.wait()


async def test_the_others_follow_once_the_first_is_through() -> None:
    vanguard, seen, may_end = FirstAttemptLatch(), list[str](), asyncio.Event()
    others_may_end = asyncio.Event()
    others_may_end.set()
    first = asyncio.create_task(go(vanguard, 7, seen, "first", may_end))
    others = [asyncio.create_task(go(vanguard, 7, seen, "other", others_may_end)) for _ in range(3)]
    new = asyncio.create_task(go(vanguard, None, seen, "not held", others_may_end))
    await new
    assert seen == ["first", "not held"]
    may_end.set()
    await asyncio.gather(first, *others)
    assert seen == ["first", "not held", *["other"] * 3]
    await go(vanguard, 7, seen, "late", others_may_end)  # nobody is awaited any more


async def test_nobody_waits_for_long_for_one_who_meets_a_dead_server() -> None:
    vanguard, seen, never, at_once = FirstAttemptLatch(), list[str](), asyncio.Event(), asyncio.Event()
    at_once.set()
    first = asyncio.create_task(go(vanguard, 1, seen, "first", never))
    other = asyncio.create_task(go(vanguard, 1, seen, "other", at_once))
    await other
    assert seen == ["first", "other"]
    assert not first.done()
    first.cancel()
    await asyncio.gather(first, return_exceptions=True)
