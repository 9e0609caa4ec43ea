"""A pytest plugin with the options for continuous integration."""

import hashlib
from collections.abc import Generator

import pytest

NOT_APPLICABLE = "not applicable: "
"""Start of the reason for a skip that no program or privilege would prevent, such as one for a PostgreSQL version."""
_SHARED_CLUSTER = "tests/e2e/shared/"


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("continuous integration")
    group.addoption("--fail-on-skip", action="store_true", help="Fail a test whose prerequisite is missing.")
    group.addoption("--part", type=_parse_part, metavar="K/N", help="Run only one of N parts of the test files.")
    group.addoption("--shuffle", metavar="SEED", help="Reorder the modules that share a cluster.")


def _parse_part(text: str) -> tuple[int, int]:
    number, count = map(int, text.split("/"))
    if not 1 <= number <= count:
        raise ValueError(text)
    return number, count


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if part := config.getoption("part"):
        number, count = part
        selected = set(sorted(set(map(_get_group, items)))[number - 1 :: count])
        config.hook.pytest_deselected(items=[item for item in items if _get_group(item) not in selected])
        items[:] = [item for item in items if _get_group(item) in selected]
    if seed := config.getoption("shuffle"):
        shared = [item for item in items if _get_group(item) == _SHARED_CLUSTER]
        shuffled = iter(sorted(shared, key=lambda item: hashlib.sha256(f"{seed} {item.path.name}".encode()).digest()))
        items[:] = [next(shuffled) if _get_group(item) == _SHARED_CLUSTER else item for item in items]


def _get_group(item: pytest.Item) -> str:
    return _SHARED_CLUSTER if item.nodeid.startswith(_SHARED_CLUSTER) else item.nodeid.partition("::")[0]


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    _fail_skip(item.config, report)
    return report


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(
    collector: pytest.Collector,
) -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    report = yield
    _fail_skip(collector.config, report)
    return report


def _fail_skip(config: pytest.Config, report: pytest.TestReport | pytest.CollectReport) -> None:
    # An expected failure also counts as skipped, but has a traceback instead of the tuple.
    if report.skipped and isinstance(report.longrepr, tuple) and config.getoption("fail_on_skip"):
        reason = report.longrepr[2].removeprefix("Skipped: ")
        if not reason.startswith(NOT_APPLICABLE):
            report.outcome = "failed"
            report.longrepr = (
                f"a prerequisite is missing: {reason}\n"
                f'Provide it in .ci/run. If the skip is inherent, begin its reason with "{NOT_APPLICABLE}".'
            )
