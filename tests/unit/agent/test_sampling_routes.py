"""The samples of WAL positions and of load that an agent takes for the proxies."""

import asyncio

import pytest

from holdfast.agent import activity_route
from holdfast.agent.wal_sample_route import WalSampleService
from holdfast.core.model.server_activity import ServerActivity
from holdfast.core.model.wal_sample import AgentWalSample
from tests.support.agent.context import fake, now_s, returning
from tests.support.simulated_time import in_simulated_time


@pytest.mark.parametrize(("wal_file", "epoch"), [("0000001A0000000300000004", 26), (None, None)])
@in_simulated_time
async def test_requests_share_a_query_that_begins_after_them_and_after_a_pause(
    wal_file: str | None, epoch: int | None
) -> None:
    async def fetch(query: str) -> object:
        return await asyncio.sleep(0.125, [(wal_file, "backend", round(1000 * now_s()))])  # the LSN is its start

    async def request(time_s: float) -> tuple[int | None, int]:
        await asyncio.sleep(time_s)
        answer = AgentWalSample.from_json(await service._sample())
        return answer.epoch, answer.sample.lsn

    service = WalSampleService("n1", lambda: fake(fetch=fetch))
    answers = await asyncio.gather(*map(request, (0, 0.05, 0.1, 0.13, 1)))
    assert answers == [(epoch, lsn) for lsn in (0, 135, 135, 135, 1000)]


@in_simulated_time
async def test_load_of_a_backend_includes_its_workers_and_a_quarter_for_each_that_waits_for_a_disk(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def read_cpu_time_ms(pid: int) -> float:
        if pid not in states:
            raise ProcessLookupError
        return pid

    states = {10: "R", 11: "R", 12: "D", 20: "S", 30: "D"}
    rows = [(10, 10, False), (11, 10, True), (12, 10, True), (20, 20, False), (30, 30, False), (31, 30, False)]
    session = fake(fetch=returning(lambda query: rows), list_pids=tuple)
    instance = fake(require_postmaster=lambda: fake(pid=1), get_session=lambda name: session)
    monkeypatch.setattr(activity_route, "count_cpus", lambda pid: 4)
    monkeypatch.setattr(activity_route, "read_process_state", lambda pid: (states[pid], 0) if pid in states else None)
    monkeypatch.setattr(activity_route, "_read_cpu_time_ms", read_cpu_time_ms)
    expected = ServerActivity(4, {10: 2.25}, cpu_ms={10: 33, 20: 20, 30: 30})
    assert await activity_route.sample_activity(instance) == expected
