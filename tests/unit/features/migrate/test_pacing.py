"""The sizes of batches, and the pauses between them."""

import asyncio
from types import SimpleNamespace
from unittest import mock

import pytest

from holdfast.core.model.server_view import ServerStatus
from holdfast.features.migrate import pacing
from holdfast.features.migrate.pacing import LoadSample, Pacer, sample_load
from holdfast.features.migrate.pacing_rules import choose_batch_rows, choose_pause_ratio, estimate_p99_ms
from holdfast.features.migrate.session import MigrationSession
from holdfast.features.migrate.types import MigrationLimits
from tests.support.procedures.interruption import lasting, simulated

MAX_LAG_BYTES = 16 * 2**20


def counts(fast: int, slow: int) -> list[int]:
    """Return a histogram of requests of up to 1 ms, and of more than 250 ms."""
    return [fast, *[0] * 7, slow]


@pytest.mark.parametrize(
    ("rows", "work_s", "overhead_s", "expected"),
    [
        (1000, 0, 0, 2000),
        (1000, 0.0625, 0, 800),
        (1000, 99, 0, 500),
        (1000, 0.5, 0.75, 1500),
        (150, 99, 0, 100),
        (40_000, 0.001, 0, 50_000),
    ],
)
def test_batch_approaches_the_target_or_its_overhead_by_at_most_a_factor_of_two(
    rows: int, work_s: float, overhead_s: float, expected: int
) -> None:
    assert choose_batch_rows(rows, work_s, overhead_s, target_s=0.05) == expected


@pytest.mark.parametrize(
    ("fast", "slow", "own", "p99_ms"),
    [(19, 0, 0, None), (20, 0, 0, 0), (20, 0, 1, None), (99, 1, 0, 0), (98, 2, 0, 250), (90, 10, 10, 0)],
)
def test_p99_needs_twenty_requests_of_clients(fast: int, slow: int, own: int, p99_ms: float | None) -> None:
    assert estimate_p99_ms(counts(fast, slow), own) == p99_ms


@pytest.mark.parametrize(
    ("ratio", "p99_ms", "baseline_ms", "expected"),
    [
        (4, 250, 100, 8),
        (4, 100, None, 8),
        (4, 100, 100, 3.88),
        (4, 99, 10, 3.88),
        (4, None, None, 3.88),
        (0.25, 250, 0, 1),
        (9, 250, 0, 16),
        (0, 0, 0, 0.25),
    ],
)
def test_pause_doubles_while_clients_are_slower_than_the_limit_and_the_baseline(
    ratio: float, p99_ms: float | None, baseline_ms: float | None, expected: float
) -> None:
    assert choose_pause_ratio(ratio, p99_ms, baseline_ms, limit_ms=100) == expected


async def test_load_is_that_of_the_streaming_standbys_and_the_proxies_that_respond() -> None:
    def report(node: str, status: ServerStatus, lsn: int | None, streaming: bool) -> SimpleNamespace:
        position = lsn and SimpleNamespace(lsn=lsn)
        return SimpleNamespace(node=node, status=status, position=position, replay_lsn=lsn, streaming=streaming)

    standbys = [("n2", 70, True), ("n3", 10, False), ("n4", None, True), ("n5", 120, True)]
    reports = {node: report(node, ServerStatus.STANDBY, lsn, streams) for node, lsn, streams in standbys} | {"n6": None}
    ports = {port: {"app": {"counts": [1, 2]}} for port in ("read", "write")}
    responses = [SimpleNamespace(proxy=SimpleNamespace(name="p"), status={"latency": {"ports": ports}})]
    primary = report("n1", ServerStatus.PRIMARY, 100, False)
    cluster = mock.Mock(fetch_reports=mock.AsyncMock(side_effect=[reports | {"n1": primary}, reports]))
    with mock.patch.object(pacing, "query_proxies", side_effect=[[*responses, SimpleNamespace(status=None)], []]):
        assert await sample_load(cluster) == LoadSample(30, "n2", {"p": [2, 4]})
        assert await sample_load(cluster) == LoadSample(0, "", {})


@simulated
async def test_batches_wait_while_a_standby_lags() -> None:
    messages: list[str] = []
    pacer = Pacer(mock.Mock(), MigrationSession("", MigrationLimits(), messages.append))
    samples = [LoadSample(lag_bytes, "n2", {}) for lag_bytes in (2**30, MAX_LAG_BYTES + 1, *[MAX_LAG_BYTES] * 2)]
    with mock.patch.object(pacing, "sample_load", side_effect=samples) as sample:
        with lasting(2 * 0.5 + 0.125, 0):
            await pacer.pause(9)
        for _ in range(3):
            await pacer.pause(9)
        assert sample.await_count == 3
        await pacer.pause(0)
        assert sample.await_count == 4
    (message,) = messages
    assert {"n2", "1024"} <= set(message.split())


@pytest.mark.parametrize(
    ("histograms", "own_requests", "pauses_s"),
    [
        ([counts(100, 0), counts(100, 50), counts(100, 100)], 0, [0.1, 0.4, 0.8]),
        ([counts(100, 0), counts(200, 50), counts(300, 100)], 50, [0.1, 0.1, 0.1]),
        ([counts(100, 0), counts(200, 51), counts(300, 103)], 50, [0.1, 0.1, 0.4]),
        ([counts(0, 100), counts(0, 200)], 0, [0.1, 0.1]),  # the clients were as slow before
        ([counts(100, 0), counts(0, 20)], 0, [0.1, 0.4]),  # the proxy has restarted
    ],
)
@simulated
async def test_batches_slow_down_if_the_clients_latest_requests_have_become_slow(
    histograms: list[list[int]], own_requests: int, pauses_s: list[float]
) -> None:
    messages: list[str] = []
    session = MigrationSession("", MigrationLimits(), messages.append)
    pacer = Pacer(mock.Mock(), session)
    for histogram, pause_s in zip(histograms, pauses_s, strict=True):
        session.request_count += own_requests
        sample = LoadSample(0, "", {"p": histogram})
        with mock.patch.object(pacing, "sample_load", return_value=sample), lasting(pause_s, 0.001):
            await pacer.pause(0.4)
        await asyncio.sleep(1)
    assert len(messages) == (pauses_s[-1] > 0.1)


@simulated
async def test_batches_follow_their_measured_times_and_report_every_five_seconds() -> None:
    messages: list[str] = []
    session = MigrationSession("", MigrationLimits(lock_timeout_ms=1500), messages.append)
    batches = Pacer(None, session).start_batches("t")
    sizes = []
    for work_s, overhead_s, conflicts in [(0.5, 0, 0), (1, 0, 0), (2, 1.5, 0), (2, 3, 1), (1, 0, 20), (1, 0, 0)]:
        session.conflict_count = conflicts
        sizes.append(batches.begin())
        await asyncio.sleep(overhead_s)
        with batches.measure():
            await asyncio.sleep(work_s)
        await batches.finish(sizes[-1])
    assert (sizes, messages) == ([100, 200, 300, 112, 1, 100], ["t: 600 rows", "t: 712 rows"])
