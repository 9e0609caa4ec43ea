"""The order, limits and text of findings."""

from dataclasses import replace

import pytest

from holdfast.core.model.findings import Finding, Severity, get_group, limit_findings, render_finding, sort_findings

FINDING = Finding("disk_full", Severity.ALARM, "message")


def test_text_has_a_line_for_each_part() -> None:
    finding = replace(
        FINDING,
        detail="a\nb",
        hint="hint",
        subject="n1",
        action="action",
        database="d.b",
        sql=("SQL",),
        sql_node="n2",
        commands=("command",),
        consequences=("c",),
    )
    assert list(render_finding(finding)) == [
        'ALARM n1 in database "d.b": message [disk_full]',
        "  DETAIL: a",
        "  DETAIL: b",
        "  CONSEQUENCE: c",
        "  AUTOMATIC ACTION: action",
        "  HINT: hint",
        "    -- on n2",
        "    SQL;",
        "    command",
        f"  RUNBOOK: {finding.runbook_command}",
    ]
    assert [line.split(":")[0] for line in render_finding(FINDING)] == ["ALARM", "  HINT", "  RUNBOOK"]
    assert list(render_finding(replace(finding, severity=Severity.PASSED)))[1:] == []


def test_remedy_always_leads_to_a_command() -> None:
    group = get_group(FINDING.code)
    assert FINDING.remedy == group.remedy
    assert replace(FINDING, hint="Look.").remedy == f"Look. {group.next_step}"
    assert replace(FINDING, hint="Look.", sql=("SQL",)).remedy == "Look."
    assert replace(FINDING, hint="Look.", commands=("ls",)).remedy == "Look."
    assert replace(FINDING, hint="Run `ls`.").remedy == "Run `ls`."
    assert replace(FINDING, severity=Severity.PASSED).remedy == ""


@pytest.mark.parametrize(("count", "last_detail"), [(19, ""), (20, ""), (21, "2."), (30, "11.")])
def test_at_most_twenty_findings_of_a_code_are_kept(count: int, last_detail: str) -> None:
    findings = [replace(FINDING, message=str(number)) for number in range(count)]
    kept = limit_findings([*findings, *findings])
    assert (len(kept), kept[:19]) == (min(count, 20), findings[:19])
    assert kept[-1].detail.rpartition(" ")[2] == last_detail


def test_serious_causes_precede_current_warnings_symptoms_and_the_rest() -> None:
    ordered = (
        Finding("data_growth", Severity.ERROR, ""),
        Finding("disk_full", Severity.ALARM, ""),
        Finding("hba_edited", Severity.ALARM, ""),
        Finding("lock_holder", Severity.WARNING, ""),
        Finding("peer_unreachable", Severity.ALARM, ""),
        Finding("io_saturated", Severity.WARNING, ""),
        Finding("hba_edited", Severity.WARNING, ""),
        Finding("io_saturated", Severity.UNKNOWN, ""),
        Finding("disk_full", Severity.NOTICE, ""),
    )
    assert sort_findings(reversed(ordered)) == ordered
