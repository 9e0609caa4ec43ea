"""One held session tries a new primary before the others."""

import asyncio

from holdfast.proxy.endpoint.holds import FirstAttemptLatch


async def go(latch: FirstAttemptLatch, version: int | None, seen: list[str], name: str, until: asyncio.Event) -> None:
    async with latch.attempt(version):
        seen.append(name)
        await until.wait()


async def test_others_proceed_after_the_first_attempt_ends() -> None:
    latch, seen, may_end = FirstAttemptLatch(), list[str](), asyncio.Event()
    others_may_end = asyncio.Event()
    others_may_end.set()
    first = asyncio.create_task(go(latch, 7, seen, "first", may_end))
    others = [asyncio.create_task(go(latch, 7, seen, "other", others_may_end)) for _ in range(3)]
    new = asyncio.create_task(go(latch, None, seen, "not held", others_may_end))
    await new
    assert seen == ["first", "not held"]
    may_end.set()
    await asyncio.gather(first, *others)
    assert seen == ["first", "not held", *["other"] * 3]
    await go(latch, 7, seen, "late", others_may_end)  # a later attempt does not wait


async def test_others_proceed_after_timeout_if_the_first_attempt_hangs() -> None:
    latch, seen, never, at_once = FirstAttemptLatch(), list[str](), asyncio.Event(), asyncio.Event()
    at_once.set()
    first = asyncio.create_task(go(latch, 1, seen, "first", never))
    other = asyncio.create_task(go(latch, 1, seen, "other", at_once))
    await other
    assert seen == ["first", "other"]
    assert not first.done()
    first.cancel()
    await asyncio.gather(first, return_exceptions=True)


async def test_new_session_does_not_overtake_waiting_sessions() -> None:
    latch, seen, may_end = FirstAttemptLatch(), list[str](), asyncio.Event()

    async def first_then_new() -> None:
        await go(latch, 1, seen, "first", may_end)
        await go(latch, 1, seen, "new", may_end)  # arrives before the waiting session has been woken

    tasks = [asyncio.create_task(first_then_new()), asyncio.create_task(go(latch, 1, seen, "waiting", may_end))]
    await asyncio.sleep(0)
    may_end.set()
    await asyncio.gather(*tasks)
    assert seen == ["first", "waiting", "new"]
