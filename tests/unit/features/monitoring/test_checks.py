"""The order of findings, their exchange with other versions, and the scheduled checks."""

import asyncio
import json
from typing import Any
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from holdfast.api.collector import Collector, Result
from holdfast.cli import main
from holdfast.cluster.proxy_warnings import parse_findings
from holdfast.core.model.findings import Finding, Severity, sort_findings
from holdfast.core.model.health_report import HealthReport
from holdfast.core.model.json_record import get_adapter
from holdfast.features.monitoring.advisor.advice import compute_pause_s
from holdfast.features.monitoring.checks import service
from holdfast.features.monitoring.checks.rules import MAX_PER_CODE, select_results
from holdfast.features.monitoring.checks.types import ScheduledResults

LOCK = Finding("lock_holder", Severity.ERROR, "2 sessions wait")
DEBT = Finding("vacuum_debt", Severity.WARNING, "it has dead rows")


def test_causes_precede_symptoms_and_advice() -> None:
    expected = (
        LOCK,
        Finding("slow_storage", Severity.WARNING, ""),
        Finding("writes_blocked", Severity.ALARM, ""),
        Finding("pool_exhausted", Severity.WARNING, ""),
        DEBT,
        Finding("not_examined", Severity.UNKNOWN, ""),
    )
    assert sort_findings(reversed(expected)) == expected


@pytest.mark.parametrize("code", ["not_examined", "proxy_not_checked", "scheduled_checks"])
def test_cluster_is_not_healthy_without_the_data_of_a_source(code: str) -> None:
    assert not HealthReport(True, (Finding(code, Severity.UNKNOWN, ""),)).healthy


def test_earlier_results_of_the_scheduled_checks_are_enough_for_health() -> None:
    assert HealthReport(True, (Finding("scheduled_checks", Severity.UNKNOWN, ""),), scheduled_age_s=4000).healthy


def test_findings_of_other_versions_are_read() -> None:
    sent = {"code": "unheard_of", "severity": "alarm", "message": "m", "detail": "", "hint": "", "added": 1}
    assert get_adapter(Finding).validate_python(sent).to_dict()["hint"]
    status: Any = {"findings": [LOCK.to_dict() | {"added": 1}]}
    (finding,) = parse_findings(status)
    assert finding.code == LOCK.code


def test_results_of_many_databases_are_bounded_and_keep_the_most_serious() -> None:
    worst = Finding(DEBT.code, Severity.ERROR, "")
    results = select_results([*[DEBT] * 200, worst, Finding("disk_encryption", Severity.WARNING, "")])
    assert (results.findings[0], len(results.findings)) == (worst, MAX_PER_CODE)
    assert results.omitted == {"setup": 1, "tuning": 201 - MAX_PER_CODE}


def test_hourly_result_about_a_connection_is_left_to_the_current_findings() -> None:
    results = select_results(
        [Finding(code, Severity.ERROR, "cannot connect") for code in ("connection", "etcd_health")]
    )
    assert (results.findings, results.omitted) == ((), {"setup": 2})


def test_long_run_works_a_fifth_of_the_time() -> None:
    assert [compute_pause_s(9, 0), compute_pause_s(11, 0), compute_pause_s(12, 4)] == [0, 4, 4]


async def test_schedule_serves_metrics_and_reports_its_own_failure(monkeypatch: pytest.MonkeyPatch) -> None:
    answers = {
        "findings": (True, json.dumps(HealthReport(True, (LOCK,)).to_dict()).encode()),
        "scheduled": (True, ScheduledResults((DEBT,)).to_json()),
    }
    requests = asyncio.Queue[str]()

    async def request(self: Collector, key: str, topology: object) -> Result:
        requests.put_nowait(key)
        return answers[key]

    async def list_codes(*, refresh: bool) -> list[str]:
        return [finding.code for finding in (await scheduler.read_results(refresh=refresh)).findings]

    monkeypatch.setattr(Collector, "request", request)
    monkeypatch.setattr(service, "FINDINGS_INTERVAL_S", 0)
    monkeypatch.setattr(service, "SCHEDULED_CHECKS_DELAY_S", 0)
    agent = Mock()
    is_responsible = Mock(return_value=True)
    is_paused = Mock(return_value=True)
    scheduler = service.CheckScheduler(agent, Mock(), is_responsible, is_paused, Collector(Mock(), "unused"))
    assert await list_codes(refresh=False) == []
    assert await list_codes(refresh=True) == ["scheduled_checks"]
    is_paused.return_value = False
    task = asyncio.create_task(scheduler.run())
    try:
        assert "scheduled" not in [await requests.get() for _ in range(10)]
        assert b'code="lock_holder"' in scheduler.render_metrics()
        brief_lock = Finding(LOCK.code, Severity.WARNING, "")
        answers["findings"] = True, json.dumps(HealthReport(True, (brief_lock,)).to_dict()).encode()
        assert [await requests.get() for _ in range(10)].count("scheduled") == 1
        assert await list_codes(refresh=False) == [DEBT.code]
        assert b'code="lock_holder"' in scheduler.render_metrics()
        agent.event_log.record.assert_called_once()
        answers["scheduled"] = False, b'"timed out"'
        assert await list_codes(refresh=True) == [DEBT.code, "scheduled_checks"]
        is_responsible.return_value = False
        assert b"lock_holder" not in scheduler.render_metrics()
    finally:
        task.cancel()
        await asyncio.wait([task])


async def test_brief_failed_run_is_repeated_without_the_first_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    results = [(False, b'"the certificate cannot be used"'), (True, ScheduledResults().to_json())]
    has_repeated = asyncio.Event()

    async def request(self: Collector, key: str, topology: object) -> Result:
        if key == "findings":
            return True, json.dumps(HealthReport(True, ()).to_dict()).encode()
        if len(results) == 1:
            has_repeated.set()
        return results.pop(0)

    monkeypatch.setattr(Collector, "request", request)
    monkeypatch.setattr(service, "FINDINGS_INTERVAL_S", 0)
    scheduler = service.CheckScheduler(Mock(), Mock(), lambda: True, lambda: False, Collector(Mock(), "unused"))
    failed = await scheduler.read_results(refresh=True)
    assert (failed.age_s, failed.is_running) == (None, False)
    task = asyncio.create_task(scheduler.run())
    try:
        await asyncio.wait_for(has_repeated.wait(), 20)
    finally:
        task.cancel()
        await asyncio.wait([task])


async def test_deferral_ends_when_the_checks_begin(monkeypatch: pytest.MonkeyPatch) -> None:
    requests = asyncio.Queue[str]()

    def request(self: Collector, key: str, topology: object) -> asyncio.Future[Result]:
        requests.put_nowait(key)
        answer = asyncio.Future[Result]()
        if key == "findings":
            answer.set_result((True, HealthReport(True, ()).to_json()))
        return answer

    monkeypatch.setattr(Collector, "request", request)
    monkeypatch.setattr(service, "FINDINGS_INTERVAL_S", 0)
    monkeypatch.setattr(service, "SCHEDULED_CHECKS_DELAY_S", 0)
    is_paused = Mock(return_value=True)
    scheduler = service.CheckScheduler(Mock(), Mock(), lambda: True, is_paused, Collector(Mock(), "unused"))
    task = asyncio.create_task(scheduler.run())
    try:
        assert [await requests.get() for _ in range(2)] == ["findings", "findings"]
        assert (await scheduler.read_results(refresh=False)).findings
        is_paused.return_value = False
        assert "scheduled" in [await requests.get() for _ in range(10)]
        assert not (await scheduler.read_results(refresh=False)).findings
        monkeypatch.setattr(service, "SCHEDULED_CHECKS_WAIT_S", 0)
        assert (await scheduler.read_results(refresh=True)).is_running
    finally:
        task.cancel()
        await asyncio.wait([task])


def test_help_of_check_lists_its_subcommands_with_summaries() -> None:
    text = " ".join(CliRunner().invoke(main, ["check", "--help"]).output.split())
    assert all(line in text for line in ("--json", "now Name the cause", "setup Check versions", "tuning Check vac"))
