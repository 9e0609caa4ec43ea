"""The checks of the drill ``applications``, and its handling of programs that fail."""

from dataclasses import replace
from pathlib import Path

import pytest

from holdfast.core.model.errors import HostEnvironmentError
from holdfast_lab.drill.applications.checks import (
    ApplicationStats,
    DrillEvent,
    ErrorCounts,
    FrameworkResult,
    Request,
    RequestKind,
    StoredRows,
    check_errors,
    check_requests,
)
from holdfast_lab.drill.applications.frameworks import FRAMEWORKS
from holdfast_lab.drill.applications.load import Application, LoadContext

REQUESTS = [
    Request(RequestKind.INSERT, 1, 7, 100),
    Request(RequestKind.ORDER, 2, 7, 101),
    Request(RequestKind.PAYMENT, 3, 7, 0),
    Request(RequestKind.INSERT, 4, 7),
    Request(RequestKind.READ, 5, 7, 3),
]
ROWS = StoredRows(accounts=[(7, 3, 1)], orders=[(7, 1, 100), (7, 2, 101)], items=[(2, 101)], payments=[(7, 3, 0)])


@pytest.mark.parametrize("rows", [ROWS, replace(ROWS, accounts=[(7, 4, 1)], orders=[*ROWS.orders, (7, 4, 102)])])
def test_failed_request_may_or_may_not_have_committed(rows: StoredRows) -> None:
    assert check_requests(REQUESTS, rows) == (0, [])


@pytest.mark.parametrize(
    ("rows", "problem"),
    [
        (replace(ROWS, payments=[]), "are lost"),
        (replace(ROWS, payments=[(7, 3, 0), (7, 3, 0)]), "more than once"),
        (replace(ROWS, orders=[*ROWS.orders, (7, 4, 102), (7, 4, 103)]), "more than once"),
        (replace(ROWS, orders=[(7, 1, 133), (7, 2, 101)]), "other results"),
        (replace(ROWS, items=[]), "an item"),
        (replace(ROWS, items=[(2, 100)]), "an item"),
        (replace(ROWS, accounts=[(7, 4, 1)]), "accounts.writes"),
        (replace(ROWS, accounts=[(7, 3, 2)]), "accounts.balance"),
    ],
)
def test_wrong_rows_are_found(rows: StoredRows, problem: str) -> None:
    assert problem in check_requests(REQUESTS, rows)[1][0]


def test_stale_read_is_found() -> None:
    assert "request 6" in check_requests([*REQUESTS, Request(RequestKind.READ, 6, 7, 2)], ROWS)[1][0]


def test_only_crashes_may_cause_errors_and_the_control_must_have_some() -> None:
    some = ErrorCounts({"order": 1})
    passed = FrameworkResult("PDO", "8", ApplicationStats(crashes=some), ApplicationStats(planned=some, crashes=some))
    assert not check_errors(passed)
    assert check_errors(replace(passed, proxy=ApplicationStats(planned=some)))
    assert check_errors(replace(passed, proxy=ApplicationStats(planned=ErrorCounts(exits=1))))
    assert check_errors(replace(passed, direct=passed.proxy))


@pytest.mark.parametrize("interpreter", ["false", "no-such-php"])
def test_missing_prerequisite_names_its_packages(interpreter: str) -> None:
    with pytest.raises(HostEnvironmentError, match=r"could not load PDO: .*apt-get install php-cli php-pgsql"):
        replace(FRAMEWORKS[-1], interpreter=(interpreter,)).find_version()


async def test_errors_and_exits_are_reported_with_their_event(tmp_path: Path) -> None:
    lines: list[str] = []

    def report(line: str) -> None:
        lines.append(line)
        context.is_stopping = len(lines) >= 4

    context = LoadContext(1, tmp_path, report, DrillEvent("switchover 2"))
    framework = replace(FRAMEWORKS[0], interpreter=("sh", "-c", "read kind n rest; echo $n error broken; exit 3"))
    application = Application(framework, 0, {}, context, is_direct=False)
    await application.run()
    assert lines[0] == f"switchover 2: Django: {application.requests[0].kind}: broken"
    assert lines[1] == "switchover 2: Django: exited with status 3"
    assert (application.stats.planned.total, application.stats.planned.exits) == (2, 2)
