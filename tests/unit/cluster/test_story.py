"""The story with which the status begins."""

from collections.abc import Sequence
from dataclasses import replace

import pytest
from pydantic import JsonValue

from holdfast.cluster.status import ClusterStatus, NodeStatus, VoterStatus, read_status
from holdfast.cluster.story import RECENT_MS, LostReports, find_change, tell_story
from holdfast.core.model.cluster_state import Quorum
from holdfast.core.model.event import Event
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.health_report import Story
from holdfast_lab.memory_dcs import MemoryDcs
from tests.support.dcs.cluster_client import create_client
from tests.support.ha.builders import N2, N3
from tests.support.messages import assert_facts

LOST = Finding("host_unreachable", Severity.ALARM, "the host does not respond", hint="Run `ping`.", subject="n1")
MISSING = NodeStatus("n1", "unknown", None, None, None, None, False, False, 5432, None)


def event(at_s: int, source: str, kind: str, epoch: int, **detail: JsonValue) -> Event:
    return Event(1000 * at_s, source, kind, epoch, None, detail)


def fail_over(state: str = "unreachable") -> list[Event]:
    return [
        event(1, "n1", "epoch.serving", 1, leader="n1"),
        event(30, "n2", "health_status.changed", 1, about="n1", state="overloaded"),
        event(60, "n2", "health_status.changed", 1, about="n1", state=state),
        event(61, "n2", "epoch.opened", 2, quorum=str(Quorum(frozenset({N2, N3}), 1))),
        event(62, "n2", "epoch.serving", 2, leader="n2"),
    ]


REJOINED = [*fail_over(), event(90, "n1", "node.rejoined", 2)]


@pytest.fixture
async def status() -> ClusterStatus:
    empty = await read_status(create_client(MemoryDcs("main")))
    return replace(empty, epoch=2, phase="serving", primary="n2", wait_reason=None, nodes=(MISSING,))


def tell(
    status: ClusterStatus, events: Sequence[Event], *findings: Finding, reports: LostReports | None = ((), ())
) -> Story:
    story = tell_story(status, findings, find_change(status, events, 100_000), events, reports)
    assert story is not None
    return story


@pytest.mark.parametrize("state", ["unreachable", "dead", "hung", "storage stalled", "disk full"])
def test_failover_is_told_with_its_node_its_kind_and_its_times(status: ClusterStatus, state: str) -> None:
    story = tell(status, fail_over(state))
    assert_facts(story.failure, "n1", state, "1970-01-01 00:01:00 UTC")
    assert_facts(story.response, "promoted n2", "1970-01-01 00:01:02 UTC")


def test_first_cause_gives_the_title_and_the_next_step(status: ClusterStatus) -> None:
    story = tell(status, fail_over(), LOST, Finding("disk_full", Severity.ALARM, "no space"))
    assert (story.title, story.next_step) == ("host n1 does not respond (and 1 further problem)", LOST.hint)


def test_absence_of_loss_is_claimed_only_with_a_proof(status: ClusterStatus) -> None:
    assert tell(status, REJOINED).data_loss.startswith("none")
    assert tell(status, fail_over()).data_loss.endswith("n1 has not rejoined, so its WAL has not been examined")
    assert tell(status, REJOINED, reports=((), ["n3"])).data_loss.startswith("not ruled out")
    assert tell(status, REJOINED, reports=None).data_loss.startswith("unknown")
    assert tell(status, REJOINED[1:]).data_loss.startswith("not ruled out")


def test_failover_is_told_while_it_is_recent_or_the_former_primary_is_missing(status: ClusterStatus) -> None:
    assert find_change(status, fail_over(), 2 * RECENT_MS) is not None
    assert find_change(status, REJOINED, 2 * RECENT_MS) is None
    assert tell_story(status, ()) is None


def test_earlier_failover_is_not_told_during_the_next(status: ClusterStatus) -> None:
    assert find_change(replace(status, epoch=3), REJOINED, 100_000) is None
    story = tell(replace(status, primary_lost="dead"), REJOINED, LOST)
    assert (story.response, story.data_loss) == ("", "unknown until there is a primary")
    story = tell(replace(status, unreachable_hosts=("n2",)), REJOINED, LOST)
    assert story.response.startswith("none yet")
    assert story.data_loss.startswith("unknown")


@pytest.mark.parametrize("kind", ["health_status.changed", "switchover.started"])
def test_later_change_of_the_primary_does_not_hide_a_possible_loss(status: ClusterStatus, kind: str) -> None:
    events = [
        *fail_over(),
        event(70, "n1", "clone.started", 2),
        event(75, "n1", "node.rejoined", 2),
        event(80, "n3", kind, 2, about="n2", state="dead"),
        event(81, "n3", "epoch.opened", 3, quorum=str(Quorum(frozenset({N3}), 1))),
        event(82, "n3", "epoch.serving", 3, leader="n3"),
        event(90, "n2", "node.rejoined", 3),
    ]
    story = tell(replace(status, epoch=3, primary="n3", healthy=True, nodes=()), events)
    assert "the former primary n1 was rewound or cloned" in story.data_loss
    assert "n3" in story.response


@pytest.mark.parametrize("started_s", [20, 40], ids=["before the overload", "during the overload"])
def test_crash_after_a_cancelled_switchover_is_a_failover(status: ClusterStatus, started_s: int) -> None:
    request = [event(started_s, "n1", "switchover.started", 1), event(started_s + 1, "n1", "switchover.cancelled", 1)]
    events = sorted([*fail_over(), *request], key=lambda event: event.time_ms)
    assert tell(status, events) == tell(status, fail_over())


@pytest.mark.parametrize("kind", ["health_status.changed", "node.rejoined"])
def test_recovery_of_another_node_does_not_hide_the_votes(status: ClusterStatus, kind: str) -> None:
    events = fail_over()
    events.insert(3, Event(60_500, "n3", kind, 1, None, {"about": "n1", "state": "healthy"}))
    assert tell(status, events) == tell(status, fail_over())


def test_storage_failure_is_told_instead_of_the_exit_that_it_caused(status: ClusterStatus) -> None:
    events = fail_over("dead")
    events.insert(2, event(45, "n2", "health_status.changed", 1, about="n1", state="disk full"))
    assert tell(status, events).failure.endswith("(disk full) was detected at 1970-01-01 00:00:45 UTC")


def test_alarm_about_the_primary_precedes_the_loss_of_another_host(status: ClusterStatus) -> None:
    full = Finding("disk_full", Severity.ALARM, "no space", hint="Free space.", subject="n2")
    story = tell(status, (), LOST, full)
    assert (story.title, story.next_step) == ("n2: no space (and 1 further problem)", full.remedy)


def test_primary_that_the_voters_reach_is_not_told_as_failed(status: ClusterStatus) -> None:
    voters = tuple(VoterStatus(name, "healthy", "", None, False, ()) for name in ("n1", "n3"))
    story = tell(replace(status, unreachable_hosts=("n2",), voters=voters, votes_needed=2), (), LOST)
    assert ("from this machine" in story.response, story.data_loss) == (True, "")


def test_crash_during_a_switchover_is_told_as_a_failover(status: ClusterStatus) -> None:
    *before, opened, serving = fail_over("dead")
    started = event(58, "n1", "switchover.started", 1, target="n2")
    events = [*before[:2], started, *before[2:], replace(opened, rule="epoch.leader-failed"), serving]
    story = tell_story(status, (), find_change(status, events, 100_000), events, ((), ()))
    assert story is not None
    assert story.response.startswith("promoted n2")
