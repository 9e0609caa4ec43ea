"""Loading of incidents, with and without the DCS."""

from dataclasses import replace
from typing import Any

import pytest

from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.model.cluster_state import Member
from holdfast.core.model.errors import ConfigurationError, DcsUnavailableError
from holdfast.core.model.lost_transactions import LostTransactionReport
from holdfast.core.model.lsn import Lsn
from holdfast.features.incident import operations
from holdfast.features.incident.analysis import build_incidents
from holdfast.features.incident.lost.operations import read_loss_assessment
from holdfast.features.incident.slo_impact import ServiceObjectives
from tests.support.agent.context import fake, returning
from tests.support.ha.event_histories import CREATED, SERVING, failover

EVENTS = (CREATED, SERVING, *failover(0, "n1", "n2", 2), *failover(90_000, "n2", "n3", 3))
FIRST = LostTransactionReport(Member("n1", "00000001"), 2, 1, Lsn(5), Lsn(9), "", ())
SECOND = replace(FIRST, epoch=3, timeline=2)


def test_incident_is_found_with_its_own_events_and_reports() -> None:
    log = operations.IncidentLog("main", build_incidents(EVENTS), EVENTS, (FIRST, SECOND), from_dcs=True)
    assert [log.get_incident(number).number for number in (None, 2, 3)] == [3, 2, 3]
    assert [log.get_lost_reports(incident) for incident in log.incidents] == [[FIRST], [SECOND]]
    assert [tuple(log.get_events(incident)) for incident in log.incidents] == [EVENTS[2:10], EVENTS[10:]]
    for searched, number in ((log, 1), (log, 4), (replace(log, incidents=()), None)):
        with pytest.raises(ConfigurationError):
            searched.get_incident(number)


@pytest.mark.parametrize(("from_dcs", "with_config"), [(True, True), (True, False), (False, True)])
async def test_log_uses_the_sources_that_are_available(
    monkeypatch: pytest.MonkeyPatch, from_dcs: bool, with_config: bool
) -> None:
    policy = DEFAULT_POLICY.with_changes({"objective_rto_ms": 7, "objective_rpo_ms": 8})
    dcs = fake(get=returning(lambda key: fake(value=b"")))
    cluster = fake(name="main", nodes=("n1",), dcs=lambda: dcs, read_policy=returning(lambda: policy))
    reports = ([FIRST], ["n3"]) if from_dcs else DcsUnavailableError("down")
    sources: list[Any] = []
    monkeypatch.setattr(operations, "read_events", returning(lambda cluster: (EVENTS, from_dcs)))
    monkeypatch.setattr(operations, "read_lost_reports", returning(lambda cluster: reports))
    monkeypatch.setattr(operations, "ClusterConfig", fake(from_json=lambda raw: fake(history=("change",))))
    monkeypatch.setattr(operations, "time", fake(time=lambda: 5))
    monkeypatch.setattr(operations, "build_incidents", lambda *arguments: sources.extend(arguments))
    log = await (
        operations.read_incident_log(cluster)
        if with_config
        else operations.read_incident_log(cluster, with_config=False)
    )
    if from_dcs:
        assert sources == [EVENTS, [FIRST], ["n3"], 5000, ("change",) if with_config else (), policy]
        assert (log.objectives.rto_ms, log.objectives.rpo_ms) == (7, 8)
    else:
        assert sources == [EVENTS, [], ["n1"], 5000, (), None]
        assert log.objectives == ServiceObjectives()


@pytest.mark.parametrize(
    ("state", "is_proved"), [(fake(epoch=3, region=None), True), (None, False), (DcsUnavailableError("down"), False)]
)
async def test_absence_of_loss_is_proved_only_with_the_current_epoch(state: object, is_proved: bool) -> None:
    cluster = fake(read_cluster_state=returning(lambda: state), events=returning(lambda: EVENTS))
    assessment, _ = await read_loss_assessment(cluster, [FIRST, SECOND], [])
    assert assessment.nothing_lost == is_proved
