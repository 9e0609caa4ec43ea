"""New-connection probes of a slow and of a hung primary."""

import asyncio
import time
from collections.abc import Callable

from holdfast.agent.peers import MAX_CONCURRENT_PROBES, PrimaryProbe
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.cluster_state import Member, NodeRecord, NodeState

TIMEOUTS = Timeouts(probe_timeout_ms=50, hang_timeout_ms=500).model_copy(update={"probe_interval_ms": 100})
RECORD = NodeRecord(Member("n1", "0a0a0a0a"), NodeState.PRIMARY, 1, "127.0.0.1", 5432, "http://127.0.0.1:1")


class SlowServer:
    """SQL probe whose login takes `login_s` seconds, or never completes if that is None."""

    def __init__(self, login_s: float | None) -> None:
        self.login_s = login_s
        self.unwritable_reason: str | None = None
        self.in_flight = 0
        self.max_in_flight = 0
        self.duration_ms: list[float] = []

    async def check_new_connection(self, record: NodeRecord) -> bool:
        self.in_flight += 1
        self.max_in_flight = max(self.in_flight, self.max_in_flight)
        began_at = time.monotonic()
        try:
            await (asyncio.Event().wait() if self.login_s is None else asyncio.sleep(self.login_s))
        finally:
            self.in_flight -= 1
        self.duration_ms.append((time.monotonic() - began_at) * 1000)
        return True

    async def check_existing_connection(self, record: NodeRecord) -> bool:
        return False

    async def close(self) -> None:
        return None


async def run_probe(server: SlowServer, until: Callable[[PrimaryProbe], bool]) -> PrimaryProbe:
    probe = PrimaryProbe(server, TIMEOUTS)
    changed = asyncio.Event()
    running = asyncio.create_task(probe.run(lambda: RECORD, changed.set))
    try:
        async with asyncio.timeout(60):
            while not until(probe):
                changed.clear()
                await changed.wait()
    finally:
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
        await probe.close()
    return probe


async def test_login_slower_than_probe_timeout_counts_as_response() -> None:
    server = SlowServer(0.2)
    began_at = time.monotonic()
    probe = await run_probe(server, lambda p: p.result.responded_ms is not None)
    latest_ms = (time.monotonic() - began_at) * 1000
    assert probe.result.latency_ms is not None
    assert 199 <= server.duration_ms[0] <= probe.result.latency_ms + 2
    assert probe.result.latency_ms <= latest_ms + 2


async def test_hung_probes_overlap_up_to_concurrency_limit() -> None:
    server = SlowServer(None)
    began: set[int | None] = set()

    def three_attempts(probe: PrimaryProbe) -> bool:
        began.add(probe.result.attempted_ms)
        return len(began) > 3

    probe = await run_probe(server, three_attempts)
    assert probe.result.responded_ms is None
    assert 1 < server.max_in_flight <= MAX_CONCURRENT_PROBES
    await asyncio.sleep(0)
    assert server.in_flight == 0
