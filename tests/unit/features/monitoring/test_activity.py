"""The files of the activity history, and the reports on them."""

import json
import random
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import click
import pytest

from holdfast.cli.events import parse_time_ms
from holdfast.cluster.failover_history import FailoverHistory
from holdfast.core.model.errors import ConfigurationError, HoldfastError, PostgresError
from holdfast.features.monitoring.activity import operations, service
from holdfast.features.monitoring.activity.history import SAMPLE_WEIGHT_MAX_S, build_report, choose_steps
from holdfast.features.monitoring.activity.sampler import StopRefusedError
from holdfast.features.monitoring.activity.service import BUSY_SESSIONS, UNSAVED_MAX, ActivityRecorder, ActivityService
from holdfast.features.monitoring.activity.store import SIZE_MAX_BYTES, SLOT_BYTES, ActivityStore, decode_slots
from holdfast.features.monitoring.activity.types import (
    STEPS_MAX,
    ActivityInterval,
    CurrentSessions,
    LockQueue,
    QueryTime,
    SampledSession,
    SampleGap,
    StopRequest,
)
from holdfast.features.monitoring.incident_report import render_activity_html, render_activity_markdown
from tests.support.agent.context import FakeAgent, fake, returning
from tests.support.cli.cluster import SimulatedCluster, build_request, sim

__all__ = ["sim"]

DAY_S = 86_400
BLOCKER = SampledSession("n1:7:a", 7, "app", "shop", "<img>", "idle in transaction", "", "LOCK orders", 5000)


def build_interval(start_s: int, node: str = "n1") -> ActivityInterval:
    waits_s = {"Lock:relation": 30}
    queue = LockQueue(node, start_s, start_s + 9, 3, (BLOCKER,))
    return ActivityInterval(node, start_s, 10, waits_s, (QueryTime("shop", "app", "TABLE orders", waits_s),), (queue,))


def read(directory: Path, steps: range) -> list[ActivityInterval]:
    return list(decode_slots(ActivityStore(directory).read(steps)))


def test_incompressible_load_fits_its_slot_and_keeps_total_and_blocker(tmp_path: Path) -> None:
    generator = random.Random(1)
    queries = tuple(QueryTime("shop", "app", generator.randbytes(500).hex(), {"CPU": 1}) for _ in range(100))
    waits_s = {f"Extension:{n}": 1 for n in range(100)}
    directory = tmp_path / "activity"
    ActivityStore(directory).save([replace(build_interval(0, n), waits_s=waits_s, queries=queries) for n in "abc"])
    stored = read(directory, range(0, 60, 60))
    assert [(sum(i.waits_s.values()), i.queues[0].tree[0]) for i in stored] == [(100, BLOCKER)] * 3
    assert all(path.stat().st_size <= SLOT_BYTES for path in directory.iterdir())
    assert not any(path.stat().st_mode & 0o077 for path in (directory, *directory.iterdir()))
    assert SIZE_MAX_BYTES <= 100_000_000


def test_slot_is_reused_only_after_seven_days(tmp_path: Path) -> None:
    store = ActivityStore(tmp_path)
    store.save([build_interval(0), build_interval(7 * DAY_S)])
    assert read(tmp_path, range(0, 60, 60))
    store.save([build_interval(7 * DAY_S + 60)])
    assert not read(tmp_path, range(0, 60, 60))


def test_sums_count_each_interval_once_across_restarts(tmp_path: Path) -> None:
    ActivityStore(tmp_path).save([build_interval(0), replace(build_interval(10), observed_s=4)])
    store = ActivityStore(tmp_path)
    store.save([build_interval(10), build_interval(60)])
    store.save([])
    (total,) = read(tmp_path, range(0, 1800, 1800))
    assert (total.observed_s, total.waits_s) == (30, {"Lock:relation": 90})
    assert [(queue.first_s, queue.last_s) for queue in total.queues] == [(0, 69)]


@pytest.mark.parametrize("offset", [0, 9, 10, 40])
def test_damaged_slot_becomes_a_gap_and_copies_count_once(tmp_path: Path, offset: int) -> None:
    ActivityStore(tmp_path).save([build_interval(0), build_interval(10), ActivityInterval("n1", 20, 10)])
    with (tmp_path / "10s").open("r+b") as file:
        file.seek(SLOT_BYTES + offset)
        file.write(b"\xff" * 4)
    steps = range(0, 30, 10)
    report = build_report(2 * read(tmp_path, steps), ["n1", "n2"], steps, 1000)
    assert report.series == ({"Lock": 3}, None, {})
    assert report.gaps == (SampleGap("n1", 10, 20, 10), SampleGap("n2", 0, 30, 30))
    assert [(query.sessions, query.percent) for query in report.queries] == [(1.5, 100)]
    for page in (render_activity_html(report), "\n".join(render_activity_markdown(report))):
        assert "n2: no samples for 30 s" in page
        assert "LOCK orders" in page
    assert "<img>" not in render_activity_html(report)


def test_period_uses_the_shortest_intervals_that_are_kept() -> None:
    now_s = 100 * DAY_S + 7
    periods = [(3600, 0), (DAY_S, DAY_S - 600), (30 * DAY_S, 0)]
    assert [choose_steps(now_s - since, now_s - until, now_s).step for since, until in periods] == [10, 60, 1800]
    with pytest.raises(ConfigurationError, match="seven days"):
        choose_steps(0, 600, now_s)


@pytest.mark.parametrize(("text", "minutes"), [("3:10", 190), ("03:10+01:00", 130), ("23:00:00", -60)])
def test_time_of_day_is_its_latest_occurrence(text: str, minutes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    midnight_s = 20_000 * DAY_S
    monkeypatch.setattr("time.time", lambda: midnight_s + 8 * 3600)
    at_ms = parse_time_ms(click.Context(click.Command("activity")), click.Option(["--at"]), text)
    assert at_ms == 1000 * (midnight_s + 60 * minutes)


async def test_period_of_an_incident_lasts_until_the_election() -> None:
    history = FailoverHistory(False, 2, "n1", "n2", 1_000_000, 30_000, None, None, None, None)
    with mock.patch.object(operations, "read_activity") as read_activity:
        await operations.read_activity_before(mock.sentinel.cluster, history)
    read_activity.assert_awaited_once_with(mock.sentinel.cluster, 400, 1031)


def test_expired_interval_is_not_read_as_the_next_one_of_its_slot(tmp_path: Path) -> None:
    ActivityStore(tmp_path).save([build_interval(0)])
    assert not read(tmp_path, range(7 * DAY_S, 7 * DAY_S + 180, 60))


def test_slices_keep_the_largest_clients_among_many_and_lag_keeps_its_peak(tmp_path: Path) -> None:
    generator = random.Random(1)
    hostile = "<img>\n\x1b[2J"
    names = {generator.randbytes(31).hex(): 1 for _ in range(500)} | {hostile: 300, "": 200}
    first = ActivityInterval("n1", 0, 10, {"CPU": 1000}, clients_s={"user": names}, lag_bytes={"n2": 900})
    ActivityStore(tmp_path).save([first, replace(first, start_s=10, lag_bytes={"n2": 5, "n3": 0})])
    steps = range(0, 120, 60)
    report = build_report(2 * read(tmp_path, steps), ["n1"], steps, 1000)
    assert [(share.name, share.percent) for share in report.slices["user"].shares[:2]] == [(hostile, 30), ("", 20)]
    assert report.slices["user"].series == ((30, 20, 0.1, 0.1, 0.1), None)
    assert report.lag_bytes == ({"n2": 900, "n3": 0}, {})
    (line,) = (line for line in render_activity_markdown(report) if "<img>" in line)
    assert "[2J" in line
    assert line.isprintable()


def test_newest_interval_of_an_idle_standby_is_incomplete_without_the_primary() -> None:
    intervals = [build_interval(0), ActivityInterval("n2", 0, 10), ActivityInterval("n2", 10, 5)]
    report = build_report(intervals, ["n1", "n2"], range(0, 20, 10), 15)
    assert not report.gaps
    assert report.lacks_node == (False, True)


def test_copy_with_fewer_details_does_not_replace_the_original() -> None:
    copy = ActivityInterval("n1", 0, 10, {"CPU": 10})
    original = ActivityInterval("n1", 0, 10, {"CPU": 10}, clients_s={"user": {"app": 10}}, lag_bytes={"n2": 7})
    report = build_report([copy, original, copy], ["n1"], range(0, 10, 10), 100)
    assert report.lag_bytes == ({"n2": 7},)
    assert report.slices["user"].series == ((1,),)


class Server:
    """A node's activity service, with a sampler that finds `active` sessions and a disk that may be `is_full`."""

    def __init__(self, state_dir: Path) -> None:
        self.active = 1
        self.samples = 0
        self.is_unused = False
        self.is_full = False
        self.failure: Exception | None = None
        self.agent: Any = FakeAgent()
        instance = fake(state_dir=state_dir, node="n1")
        self.service = ActivityService(self.agent, instance, fake(), lambda: self.is_unused, fake(), print)
        self.recorder: ActivityRecorder = self.service._recorder
        self.recorder._disk = fake(
            call=returning(lambda name, work, ms: OSError(28, "full") if self.is_full else work())
        )
        self.recorder.sampler = fake(
            sample=returning(self._sample),
            read_current=returning(lambda now_s: CurrentSessions(oldest=(BLOCKER,) * self.active)),
            find_stoppable=returning(lambda request: None),
            describe=lambda row: BLOCKER,
            stop=returning(lambda request, row: self.failure),
        )

    def _sample(self, now_s: int, weight_s: int) -> object:
        self.samples += 1
        waits_s = {"CPU": self.active * weight_s} if self.active else {}
        return self.failure or ActivityInterval("n1", now_s - now_s % 10, weight_s, waits_s)

    async def record(self, *times_s: int) -> tuple[int, int]:
        """Return the number of queries, and the observed time of the latest interval."""
        self.samples = 0
        for now_s in times_s:
            await self.recorder.record(now_s)
        return self.samples, self.recorder.recent[-1].observed_s


@pytest.fixture
def server(tmp_path: Path) -> Server:
    return Server(tmp_path)


async def test_sample_stands_for_the_time_since_the_last_and_is_skipped_if_costly_or_useless(server: Server) -> None:
    assert await server.record(1000, 1000, 1001, 1001 + SAMPLE_WEIGHT_MAX_S) == (3, 2 + SAMPLE_WEIGHT_MAX_S)
    server.recorder.add_lag({"n2": 5})
    assert await server.record(1010, 1011 + SAMPLE_WEIGHT_MAX_S) == (2, 2)
    server.active = BUSY_SESSIONS
    assert await server.record(1030, 1032, 1033) == (3, 4)
    assert not any(interval.lag_bytes for interval in server.recorder.recent)
    server.active += 1
    server.recorder.add_lag({"n2": 6})
    assert await server.record(1034, 1035, 1036) == (2, 7)
    assert server.recorder.recent[-1].lag_bytes == {"n2": 6}
    server.active = 0
    server.is_unused = True
    assert await server.record(1038) == (1, 9)
    assert await server.record(1050, 1051, 1052) == (1, 3)
    server.is_unused = False
    server.failure = PostgresError("no answer")
    assert await server.record(1053) == (1, 3)


async def test_latest_intervals_outlast_a_full_disk(server: Server) -> None:
    steps = range(0, 10 * (UNSAVED_MAX + 1), 10)
    server.recorder.add(ActivityInterval("n1", start_s, 10) for start_s in steps)
    server.is_full = True
    await server.recorder.save()
    assert "full" in server.recorder.problem
    with pytest.raises(HoldfastError, match="full"):
        await server.recorder.read(steps)
    server.is_full = False
    await server.recorder.save()
    assert [interval.start_s for interval in decode_slots(await server.recorder.read(steps))] == list(steps[1:])
    assert (server.recorder.problem, server.recorder._unsaved) == ("", {})


async def test_history_is_served_for_a_limited_number_of_steps(server: Server) -> None:
    async def request(until_s: object, step_s: int = 10) -> int:
        query = {"since_s": "10", "until_s": str(until_s), "step_s": str(step_s)}
        return (await service.build_routes(server.service)[0].handler(build_request("GET", query=query))).status

    assert await request(10 + 10 * STEPS_MAX) == 200
    assert {await request(until_s) for until_s in (11 + 10 * STEPS_MAX, "", -1, "٣")} == {400}
    assert await request(20, step_s=7) == 400
    await server.record(1000, 1010, 1020)
    recent: Any = await server.service.handle_recent(build_request("GET", query={"since_s": "1010"}))
    assert [interval["start_s"] for interval in json.loads(recent.body)["intervals"]] == [1010, 1020]


def test_request_to_stop_a_session_is_audited_with_its_outcome(sim: SimulatedCluster, server: Server) -> None:
    sim.start()
    sim.routes["n1"] += service.build_routes(server.service)
    client = sim.create_client()

    def count_sessions() -> int:
        return len(sim.call(operations.read_current_sessions(client, "n1")).oldest)

    assert count_sessions() == 1
    server.active = 2
    sim.run("traffic cancel n1:7:a", 1, answer="n").shows("app shop", "LOCK orders", "Cancel")
    assert count_sessions() == 1  # viewers share a sample
    sim.run("traffic cancel n1:7:a --yes").shows("...", "cancel n1:7:a")
    assert count_sessions() == 2
    for server.failure in (StopRefusedError(StopRequest("n1:7:a", "cancel"), "ended"), PostgresError("ended")):
        sim.run("traffic cancel n1:7:a --yes", 1).warns("ended")
    audited = server.agent.list_events("session.stop-requested")
    assert [event["outcome"] for event in audited] == ["signalled", "refused", "unknown"]
    for session in ("n9:7:a", "n1:7", "n1:7:a:b"):
        sim.refuses(f"traffic cancel {session} --yes", session)
    assert list(sim.call(operations.read_current_sessions(client)).problems) == ["n2", "n3"]
    sim.refuses("traffic activity --node n9", "n9")
