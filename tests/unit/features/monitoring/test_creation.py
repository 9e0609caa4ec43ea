"""The difference between a cluster that is being created and one that has a fault."""

from dataclasses import replace

from holdfast.cluster.status import NodeStatus
from holdfast.core.model.event import Event
from holdfast.core.model.findings import Finding, Severity
from holdfast.features.monitoring.checks.creation import explain_creation, may_be_new
from tests.support.ha.event_histories import event
from tests.unit.cli.test_status_output import CLONING, PRIMARY, STATUS

NEW = replace(STATUS, epoch=1, healthy=False)
EMPTY = replace(CLONING, progress=None)
STARTED = event(0, "n2", "agent.installed", 0, None)


def is_creating(node: NodeStatus, *later: Event, after_s: int = 10, code: str = "no_primary") -> bool:
    now_ms = STARTED.time_ms + 1000 * after_s
    alarm = Finding(code, Severity.ALARM, "")
    (finding,) = explain_creation(replace(NEW, nodes=(PRIMARY, node)), [alarm], [STARTED, *later], (now_ms, now_ms))
    return finding != alarm


def test_creation_becomes_an_alarm_without_progress() -> None:
    assert is_creating(EMPTY)
    assert is_creating(CLONING, after_s=3600)
    assert not is_creating(EMPTY, after_s=121)
    assert not is_creating(EMPTY, event(120_000, "n2", "agent.installed", 0, None), after_s=121)


def test_fault_of_a_new_cluster_is_an_alarm_at_once() -> None:
    joined = event(1, "n1", "epoch.serving", 1, None, quorum="ANY 1 (n2_00000002)")
    assert not is_creating(CLONING, code="repair_failing")
    assert not is_creating(replace(EMPTY, agent_alive=False))
    assert not is_creating(CLONING, joined)
    assert not is_creating(replace(EMPTY, streaming=True), joined, code="proxy_unavailable")


def test_cluster_with_a_past_is_not_new() -> None:
    assert may_be_new(NEW)
    assert not may_be_new(replace(NEW, epoch=2))
    assert not may_be_new(replace(NEW, epoch=None))
    assert not is_creating(CLONING, event(1, "n1", "membership.changed", 1, None))
