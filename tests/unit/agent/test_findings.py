"""Recording and clearing of health findings."""

from dataclasses import replace

from holdfast.agent.findings import HealthFindings
from holdfast.core.model.findings import Finding, Severity
from holdfast.dcs.event_log import EventLog
from holdfast_lab.memory_dcs import MemoryDcs
from tests.support.ha.builders import TIMEOUTS

FULL = Finding("disk_full", Severity.ALARM, "the disk is full", "1 byte is free.", "Free space.")


async def test_finding_with_changing_detail_is_recorded_once_and_cleared_once() -> None:
    event_log = EventLog(MemoryDcs("main"), "n1", TIMEOUTS)
    findings = HealthFindings(event_log, lambda: 7)
    findings.replace("disk", [FULL])
    findings.replace("disk", [replace(FULL, detail="2 bytes are free.")])
    assert [finding.detail for finding in findings.current] == ["2 bytes are free."]
    findings.replace("disk", [])
    findings.replace("disk", [])
    assert not findings.current
    assert [(e.kind, e.epoch, e.detail["message"]) for e in event_log.recent] == [
        ("health.raised", 7, "the disk is full. DETAIL: 1 byte is free. HINT: Free space."),
        ("health.cleared", 7, "the disk is full"),
    ]


async def test_check_replaces_only_its_own_findings() -> None:
    findings = HealthFindings(EventLog(MemoryDcs("main"), "n1", TIMEOUTS), lambda: 1)
    same_code = replace(FULL, message="the WAL disk is full")
    findings.replace("disk", [FULL, same_code])
    findings.replace("other", [replace(FULL, code="other")])
    findings.replace("other", [])
    assert findings.current == (FULL, same_code)


async def test_flood_of_findings_is_bounded_and_hides_no_other_kind() -> None:
    findings = HealthFindings(EventLog(MemoryDcs("main"), "n1", TIMEOUTS), lambda: 7)
    flood = [Finding("disk_full", Severity.WARNING, f"{n} {'a' * 9000}", "b" * 9000, "c" * 9000) for n in range(500)]
    findings.replace("disk", [*flood, FULL])
    assert sum(len(str(finding)) for finding in findings.current) < 200_000
    assert findings.current[-2].detail == "There are at least 481."
    assert findings.current[-1] == FULL
