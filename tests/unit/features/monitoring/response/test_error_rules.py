"""Client errors, from the counters of proxy workers to findings."""

from dataclasses import replace
from typing import Any

import pytest

from holdfast.core.model.client_errors import ClientErrors, ErrorCount, TransactionCount
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.json_record import get_adapter
from holdfast.features.monitoring.response.error_rules import diagnose_errors, escalate_overflows
from holdfast.proxy.endpoint.error_counter import INTERVAL_S, LEARNING_S, SERIES_MAX, ErrorCounter, LoginSource
from holdfast.proxy.workers.status_merge import merge_status


class Worker:
    def __init__(self) -> None:
        self.transactions = 0
        self.counter = ErrorCounter(lambda: {"app": self.transactions})

    def run(self, duration_s: int, transactions: int, failures: int = 0, sqlstate: str = "23505") -> Worker:
        """Simulate traffic. The counts are per interval."""
        for _ in range(duration_s // INTERVAL_S):
            self.transactions += transactions
            for _ in range(failures):
                self.counter.record("app", sqlstate, "shop", lambda: ("1f", "insert into t values (?)"))
            self.counter.advance()
        return self


def merge(*workers: Worker) -> ClientErrors:
    status = merge_status([{"client_errors": worker.counter.status()} for worker in workers])
    errors: ClientErrors = get_adapter(ClientErrors).validate_python(status["client_errors"])
    return errors


def diagnose(worker: Worker, written_rows: int = 10**9) -> list[Finding]:
    return diagnose_errors([merge(worker)], {"app": written_rows})


@pytest.mark.parametrize("sqlstate", ["25006", "42501", "23502", "23505", "22001", "40001", "57014", "P0001", "ZZ123"])
def test_failing_writes_among_reads_are_found_without_a_baseline_and_clear(sqlstate: str) -> None:
    worker = Worker().run(50, 100_000, 5, sqlstate)
    (finding,) = diagnose(worker, written_rows=50 if sqlstate == "23505" else 0)
    assert (finding.subject, finding.database, finding.severity) == (f"SQLSTATE {sqlstate}", "app", Severity.ERROR)
    assert not diagnose(worker.run(60, 100_000), written_rows=0)


@pytest.mark.parametrize(("sqlstate", "percent"), [("23505", 30), ("23503", 10), ("40001", 60), ("P0001", 5)])
@pytest.mark.parametrize("duration_s", [30, LEARNING_S + 60])
def test_ordinary_errors_give_no_finding(sqlstate: str, percent: int, duration_s: int) -> None:
    assert not diagnose(Worker().run(duration_s, 100, percent, sqlstate), written_rows=1200)


def test_rise_above_the_baseline_is_found_and_does_not_become_the_baseline() -> None:
    worker = Worker().run(LEARNING_S, 100, 1)
    for duration_s in (60, 5 * LEARNING_S):
        (finding,) = diagnose(worker.run(duration_s, 100, 15))
        assert "the baseline is 1.0" in finding.detail
    assert not diagnose(worker.run(60, 100, 1))


def test_outage_since_the_start_does_not_become_the_baseline() -> None:
    (finding,) = diagnose(Worker().run(2 * LEARNING_S, 5, 5))
    assert "the baseline is 0.00%" in finding.detail


def test_workers_and_proxies_are_added_before_they_are_judged() -> None:
    proxy = merge(Worker().run(5, 10, 3, "42P01"), Worker().run(5, 10, 3, "42P01"))
    assert not diagnose_errors([proxy], {})
    assert diagnose_errors([proxy, proxy], {})[0].message.startswith("12 transactions failed")
    assert not diagnose_errors([merge(Worker().run(30, 5, 5)), merge(Worker().run(30, 1000))], {})


def test_infrequent_but_lasting_failures_are_a_warning() -> None:
    worker = Worker()
    for _ in range(10):
        worker.run(5, 1000, 1, "42703").run(15, 1000)
    assert [finding.severity for finding in diagnose(worker)] == [Severity.WARNING]


@pytest.mark.parametrize(("host", "severity"), [("192.0.2.1", Severity.ERROR), ("192.0.2.2", Severity.WARNING)])
def test_failing_logins_are_serious_only_for_known_clients(host: str, severity: Severity) -> None:
    worker = Worker().run(60, 100_000)
    worker.counter.record_login(LoginSource("192.0.2.1", "shop", "app"))
    for _ in range(50):
        worker.counter.record_unauthenticated(LoginSource(host, "shop", "app"), "28P01")
    assert [(finding.code, finding.severity) for finding in diagnose(worker)] == [("logins_failing", severity)]


def test_invented_sqlstates_neither_grow_the_counter_nor_hide_an_outage() -> None:
    worker = Worker()
    for number in range(3 * SERIES_MAX):
        worker.counter.record("app", f"Z{number:04}", "shop", lambda: ("", ""))
        if number > 2 * SERIES_MAX:
            worker.counter.record("app", "25006", "shop", lambda: ("", ""))
    status = worker.counter.status()
    assert len(status["errors"]) == SERIES_MAX
    assert sum(map(len, status["totals"].values())) == SERIES_MAX + 1
    assert [finding.subject for finding in diagnose(worker)] == ["SQLSTATE 25006"]


def test_unknown_clients_neither_displace_nor_downgrade_the_failures_of_an_application() -> None:
    worker = Worker()
    sources = [LoginSource("192.0.2.1", "shop", f"db{number}") for number in range(2 * SERIES_MAX)]
    for source in sources:
        worker.counter.record_login(source)
        worker.counter.record_unauthenticated(source._replace(host="192.0.2.2"), "28P01")
        worker.counter.record_unauthenticated(sources[0], "28P01")
    assert len(worker.counter.status()["errors"]) == 2
    assert [(f.database, f.severity) for f in diagnose(worker)] == [("db0", Severity.ERROR), (None, Severity.WARNING)]


@pytest.mark.parametrize("sqlstate", ["42P01", "42601", "42501", "23505", "22012", "25006", "57014"])
@pytest.mark.parametrize("transactions", [5, 100], ids=["idle", "busy"])
def test_a_few_errors_are_not_serious(sqlstate: str, transactions: int) -> None:
    assert not any(f.is_serious for f in diagnose(Worker().run(30, transactions, 5, sqlstate), written_rows=0))


def test_a_few_wrong_passwords_of_a_known_client_are_a_warning() -> None:
    worker = Worker()
    source = LoginSource("192.0.2.1", "shop", "app")
    worker.counter.record_login(source)
    for _ in range(20):
        worker.counter.record_unauthenticated(source, "28P01")
    assert [finding.severity for finding in diagnose(worker)] == [Severity.WARNING]


@pytest.mark.parametrize(
    ("transactions", "sqlstate", "severity"),
    [(1, "42P01", Severity.ERROR), (100, "42P01", Severity.WARNING), (100, "XX001", Severity.ERROR)],
)
def test_lasting_errors_are_serious_by_their_share_unless_the_server_is_at_fault(
    transactions: int, sqlstate: str, severity: Severity
) -> None:
    assert [finding.severity for finding in diagnose(Worker().run(300, transactions, 1, sqlstate))] == [severity]


@pytest.mark.parametrize(
    ("sqlstate", "counts", "total", "written_rows", "severity"),
    [
        ("42P01", {"recent": 1, "earlier": 99}, 1, None, None),
        ("42P01", {"recent": 2, "earlier": 7}, 2, None, None),
        ("42P01", {"recent": 2, "earlier": 8}, 2, None, "warning"),
        ("42P01", {"recent": 9, "earlier": 99}, 9, None, "warning"),
        ("42P01", {"earlier": 39}, 10, None, "warning"),
        ("42P01", {"earlier": 40}, 100, None, "error"),
        ("42P01", {"earlier": 40}, 101, None, "warning"),
        ("57014", {"earlier": 40}, 20, None, "error"),
        ("57014", {"earlier": 40}, 21, None, "warning"),
        ("XX000", {}, 999, None, "error"),
        ("XX000", {"recent": 9, "earlier": 1}, 9, None, "warning"),
        ("P0001", {"baseline": 500}, 100, None, "warning"),
        ("P0001", {"baseline": 500}, 101, None, None),
        ("P0001", {"baseline": 0}, 999, None, "warning"),
        ("P0001", {"baseline": 0}, 1001, None, None),
        ("P0001", {"baseline": 4}, 256, None, "warning"),
        ("P0001", {"baseline": 4}, 257, None, None),
        ("P0001", {"baseline": 0, "recent": 9, "earlier": 1}, 100, None, None),
        ("P0001", {"is_write": True}, 9999, 90, "warning"),
        ("P0001", {"is_write": True}, 9999, 91, None),
        ("P0001", {"is_write": True, "age_s": 9}, 9999, 0, None),
        ("P0001", {}, 9999, 0, None),
        ("23505", {}, 9999, 20, "warning"),
        ("23505", {}, 9999, 21, None),
        ("23502", {}, 9999, 11, None),
    ],
)
def test_threshold(
    sqlstate: str, counts: dict[str, Any], total: int, written_rows: int | None, severity: str | None
) -> None:
    errors = replace(ErrorCount("app", sqlstate, recent=10, age_s=10, baseline=1024), **counts)
    proxy = ClientErrors((errors,), {"app": TransactionCount(total, 1024)})
    findings = diagnose_errors([proxy], {} if written_rows is None else {"app": written_rows})
    assert [finding.severity for finding in findings] == ([severity] if severity else [])


def test_serious_and_then_frequent_errors_fill_the_list() -> None:
    errors = [ErrorCount("app", f"420{count}", recent=count) for count in range(20, 30)]
    proxy = ClientErrors((*errors, ErrorCount("app", "XX000", recent=10)))
    subjects = [finding.subject.split()[1] for finding in diagnose_errors([proxy], {})]
    assert subjects == ["XX000", *(f"420{count}" for count in range(29, 20, -1))]


def test_overflow_escalates_only_the_sequences_of_its_database() -> None:
    overflow = Finding("statements_failing", Severity.WARNING, "", subject="SQLSTATE 22003", database="a")
    limits = [Finding("sequence_limit", Severity.WARNING, "", database=name) for name in "ab"]
    assert [finding.is_serious for finding in escalate_overflows([overflow, *limits])] == [False, True, False]
