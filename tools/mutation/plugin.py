"""The pytest plugin of the runs that `tools.mutation` starts. It exchanges files with it in ``HOLDFAST_PROBE_DIR``."""

import json
import os
import sys
from collections.abc import Generator
from pathlib import Path

import pytest

from tools.mutation.probe import CURRENT_TEST_VARIABLE

_DIRECTORY = Path(os.environ["HOLDFAST_PROBE_DIR"])


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Keep only the tests of ``selection.json``, if it exists, and give them its time limits in seconds.

    With ``--all``, keep only the extended tier, because the others have a recording of their own.
    """
    if config.getoption("all"):
        items[:] = [item for item in items if "/extended/" in item.nodeid or item.get_closest_marker("extended")]
    selection = _DIRECTORY / "selection.json"
    if not selection.exists():
        return
    timeouts_s = json.loads(selection.read_text())
    items[:] = [item for item in items if item.nodeid in timeouts_s]
    for item in items:
        item.add_marker(pytest.mark.timeout(timeouts_s[item.nodeid], func_only=True), append=False)


def pytest_collectreport(report: pytest.CollectReport) -> None:
    if report.failed and not (_DIRECTORY / "selection.json").exists():
        _write_event(report.nodeid, "failed", 0.0)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    _write_event(item.nodeid, "started", 0.0)
    recorder = sys.modules["_holdfast_build_cache"].recorder
    if recorder is not None:
        os.environ[CURRENT_TEST_VARIABLE] = str(_DIRECTORY / f"{os.getpid()}.test")
        recorder.begin_test(item.nodeid)
    result = yield
    _write_event(item.nodeid, "ended", 0.0)
    return result


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.failed or report.when == "call":
        _write_event(item.nodeid, report.outcome, report.duration)
    return report


def _write_event(test: str, outcome: str, duration_s: float) -> None:
    with (_DIRECTORY / f"{os.getpid()}.events").open("a") as stream:
        stream.write(json.dumps([test, outcome, duration_s]) + "\n")
