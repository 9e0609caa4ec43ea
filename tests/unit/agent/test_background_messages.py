"""Both ends of the link to the background process in one process, without a fork and on the simulated clock."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import replace
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from holdfast.agent.background.context import BackgroundContext
from holdfast.agent.background.interface import AgentState, BackgroundReport, MessageStream, Role, ServerAccess
from holdfast.agent.background.process import BackgroundProcess, ProcessExitedError, ProcessHungError
from holdfast.api.service import NotPrimaryError
from holdfast.core.config.timeouts import BackgroundTimeouts
from holdfast.core.model.cluster_config import ClusterConfig
from holdfast.core.model.errors import ConfigurationError, HoldfastError, PostgresError
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.secret import Secret
from holdfast.core.model.topology import ClusterTopology
from holdfast.postgres.installation import Installation
from holdfast.postgres.session import NotAcceptingError
from holdfast.system.clock import monotonic_ms
from holdfast.system.shared_value import SharedValue
from holdfast.system.waiting import WaitClock
from tests.support.agent.context import FakeAgent, fake, now_s, returning, running_all
from tests.support.ha.builders import N1, report
from tests.support.simulated_time import in_simulated_time

TIMEOUTS = BackgroundTimeouts()


class Link:
    """An agent's `BackgroundProcess`, and the `BackgroundContext` of its child."""

    def __init__(self, execute: Callable[[object], Awaitable[object]] | None = None) -> None:
        self.agent = agent = FakeAgent()
        installation = Installation(Path("/nonexistent"), (17, 0), "setting")
        self.state = AgentState(
            epoch=1,
            role=Role(),
            policy=agent.policy,
            topology=ClusterTopology("main"),
            nodes=(),
            leader=None,
            server=ServerAccess(None, agent.settings.postgres, installation, Secret("first"), ClusterConfig(), {}),
            cluster_state=None,
            shared={},
            is_short_of_resources=False,
        )
        self.shared = SharedValue(self.state, monotonic_ms())
        self.report = SharedValue[BackgroundReport]({}, monotonic_ms())
        self.parent = BackgroundProcess(
            print, lambda: self.state, execute or returning(str), agent.event_log, agent.findings, TIMEOUTS
        )
        self.parent._report = self.report
        self.to_parent, self.to_child = asyncio.StreamReader(), asyncio.StreamReader()
        self.stream: Any = MessageStream(
            self.to_parent, fake(write=self.to_child.feed_data, write_eof=self.to_child.feed_eof)
        )
        resources = fake(state=self.shared, report=self.report)
        child_stream: Any = MessageStream(self.to_child, fake(write=self.to_parent.feed_data))
        self.child = BackgroundContext(agent.settings, agent.dcs, resources, child_stream, TIMEOUTS)

    async def serve(self) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(self.child.receive_replies())
            await self.parent._serve(self.stream, self.shared, group)

    def watch(self) -> Coroutine[Any, Any, None]:
        return self.parent._watch(0, self.shared, self.report)


@pytest.mark.parametrize(
    ("error", "kind"),
    [
        (NotPrimaryError("why"), NotPrimaryError),
        (ConfigurationError("why"), ConfigurationError),
        (NotAcceptingError("why", starting=True), PostgresError),
        (OSError("why"), HoldfastError),
    ],
)
@in_simulated_time
async def test_error_of_a_call_arrives_as_its_nearest_general_class(error: Exception, kind: type[Exception]) -> None:
    link = Link(returning(lambda request: error))
    async with running_all(link.serve()):
        with pytest.raises(HoldfastError, match="why") as raised:
            await link.child.call(None)
    assert raised.type is kind


@in_simulated_time
async def test_calls_run_concurrently_and_a_caller_sees_the_effect_unless_it_has_cancelled() -> None:
    async def set_epoch(epoch: Any) -> object:
        await asyncio.sleep(epoch)
        link.state = replace(link.state, epoch=epoch)
        return -epoch

    link = Link(set_epoch)
    async with running_all(link.serve()):
        slow = asyncio.create_task(link.child.call(3))
        assert (await link.child.call(2), link.child.epoch) == (-2, 2)
        slow.cancel()
        await asyncio.sleep(2)
        assert link.state.epoch == 2
        link.to_child.feed_eof()
        await asyncio.sleep(0.1)
        with pytest.raises(NotPrimaryError):
            await link.child.call(1)


@in_simulated_time
async def test_events_and_findings_of_the_child_become_those_of_the_agent_until_it_exits() -> None:
    link = Link()
    link.agent.findings.replace("background services", [Finding("of_the_previous_child", Severity.ALARM, "")])
    link.child.event_log.record("table.rescued", 1, reason="test")
    for codes in (["a"], ["a", "b"], ["b"], ["b"]):
        link.child.replace_findings("test", [Finding(code, Severity.ALARM, "") for code in codes])
    link.to_parent.feed_data(b"\0\0\0\7cut")
    link.to_parent.feed_eof()
    with pytest.RaisesGroup(ProcessExitedError):
        await link.serve()
    assert (link.agent.list_codes(), link.agent.list_events("table.rescued")) == (["b"], [{"reason": "test"}])


@in_simulated_time
async def test_child_follows_the_server_and_keeps_the_last_known_password() -> None:
    link = Link()
    instance = link.child.instance
    for pid, password, expected in ((None, "", "first"), (7, "second", "second")):
        server = replace(link.state.server, postmaster_pid=pid, password=Secret(password))
        link.shared.publish(replace(link.state, server=server), 0)
        assert (instance.running, instance.postmaster_pid, instance.password) == (pid is not None, pid, expected)


@in_simulated_time
async def test_silent_child_is_reported_and_later_replaced_unless_it_recovers() -> None:
    async def observe_at(time_s: float) -> tuple[list[str], object]:
        await asyncio.sleep(time_s - now_s())
        assert monotonic_ms() - link.shared.read()[1] <= TIMEOUTS.max_state_age_ms / 2
        return link.agent.list_codes(), link.parent.extend_report(report(N1)).progress

    link = Link()
    link.report.publish({"progress": "copying"}, 0)
    watch = asyncio.create_task(link.watch())
    assert await observe_at(14.9) == ([], "copying")
    assert await observe_at(15.1) == (["background_unresponsive"], None)
    await observe_at(50)
    link.report.publish({"progress": "copying"}, 50_000)
    assert await observe_at(51.1) == ([], "copying")
    with pytest.raises(ProcessHungError):
        await watch
    assert 0 <= monotonic_ms() - 50_000 - TIMEOUTS.hang_ms <= TIMEOUTS.max_state_age_ms / 2


@pytest.mark.parametrize(("age_s", "exit_s", "waited_s"), [(0, 1, 1), (0, 9, 1.5), (15, 9, 0)])
@in_simulated_time
async def test_only_a_responsive_child_gets_a_moment_to_exit(age_s: int, exit_s: int, waited_s: float) -> None:
    link = Link()
    await asyncio.sleep(age_s)
    asyncio.get_running_loop().call_later(exit_s, link.to_parent.feed_eof)
    await link.parent._request_exit(link.stream)
    assert (now_s() - age_s, link.to_child.at_eof()) == (waited_s, waited_s > 0)


class MetricsPage:
    """The response of a child whose only metric is the time at which it has answered."""

    def __init__(self, delay_s: float | None) -> None:
        self._delay_s = delay_s

    async def __aenter__(self) -> Any:
        if self._delay_s is None:
            raise aiohttp.ClientError
        await asyncio.sleep(self._delay_s)
        return fake(read=returning(lambda: b"%d" % now_s()))

    async def __aexit__(self, *error: object) -> None: ...


@in_simulated_time
async def test_scrape_waits_briefly_for_the_metrics_of_the_child_and_omits_outdated_ones() -> None:
    async def scrape(time_s: float, *, is_alive: bool = True) -> tuple[bytes, float]:
        await asyncio.sleep(time_s - now_s())
        if is_alive:
            link.report.publish({}, monotonic_ms())
        await (link.parent.prepare_page("/v1/metrics") or asyncio.sleep(0))
        return link.parent.render_metrics(), now_s() - time_s

    link = Link()
    assert await scrape(0) == (b"", 0)
    delays_s = iter([0, 5, None, None, 0])
    link.parent._http = fake(closed=False, get=lambda url, **_: MetricsPage(next(delays_s)))
    assert link.parent.prepare_page("/v1/node") is None
    assert [await scrape(time_s) for time_s in (1, 10, 12, 74, 75)] == [
        (b"1", 0),
        (b"1", 1),
        (b"1", 0),
        (b"15", 0),
        (b"", 0),
    ]
    assert await scrape(90, is_alive=False) == (b"", 0)


@pytest.mark.parametrize(("age_s", "pauses"), [(4.75, 0), (5, 3)])
@in_simulated_time
async def test_child_pauses_while_its_agent_is_stalled_and_keeps_its_heartbeat(
    monkeypatch: pytest.MonkeyPatch, age_s: float, pauses: int
) -> None:
    heartbeats_ms: list[int] = []

    def block(clock: WaitClock, duration_s: float) -> None:
        heartbeats_ms.append(link.report.read()[1])
        if len(heartbeats_ms) == 3:
            link.shared.publish(replace(link.state, epoch=2), monotonic_ms())

    monkeypatch.setattr(WaitClock, "block", block)
    link = Link()
    await asyncio.sleep(age_s)
    assert (link.child.epoch, heartbeats_ms) == (2 if pauses else 1, [5000] * pauses)
