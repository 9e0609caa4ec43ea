"""The story with which the status begins."""

from collections.abc import Sequence
from dataclasses import replace

import pytest
from pydantic import JsonValue

from holdfast.cluster.status import ClusterStatus, NodeStatus, read_status
from holdfast.cluster.story import RECENT_MS, LostReports, find_change, tell_story
from holdfast.core.model.cluster_state import Quorum
from holdfast.core.model.event import Event
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.health_report import Story
from holdfast_lab.memory_dcs import MemoryDcs
from tests.support.dcs.cluster_client import create_client
from tests.support.ha.builders import N2, N3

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
    assert story.failure == f"the failure of the primary n1 ({state}) was detected at 1970-01-01 00:01:00 UTC"
    assert story.response == "promoted n2, which began to accept writes at 1970-01-01 00:01:02 UTC"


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
