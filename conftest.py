"""Test tiers, distribution over worker processes, and fixtures for all tests."""

from __future__ import annotations

import fcntl
import gc
import os
import re
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any
from unittest import mock

import pytest
import structlog
from hypothesis import settings

from tools.launcher import build_cache
from tools.launcher.building import start_build

build_cache.uninstall()  # tests patch the sources; the processes that they start use the compiled proxy

import tests.support.ports as _ports  # noqa: E402 - claims a port range before any test allocates a port
from tests.support import ci  # noqa: E402
from tests.support.installations import oldest_and_newest, version_id  # noqa: E402

if TYPE_CHECKING:
    from xdist.scheduler import LoadScopeScheduling

__all__ = ["_ports"]

# A shell starts background jobs with SIGINT ignored, and child processes would inherit that.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

settings.register_profile("shared-machine", deadline=None, max_examples=60)
settings.load_profile("shared-machine")

_TEST_ROOTS = (Path(__file__).parent / "tests", Path(__file__).parent / "lab" / "tests")
_FAST_TIERS = ("lint", "unit", "sim")
_DEFAULT_TIERS = (*_FAST_TIERS, "integration", "e2e")
_SHARED_CLUSTER = "e2e/shared/"
_WITHOUT_PROXY = (
    "tests/integration/postgres/",
    "tests/integration/incident/forensics/",
    "tests/integration/hostile/",
    "tests/integration/dcs/",
)
"""Tests that mostly wait for servers. They follow the fast tiers, while the proxy is being compiled."""
_REMAINING_TIME_FACTOR = 4
"""Duration of the other default tiers relative to the fast ones, on two cores."""
_AGENT_LOG_LINES = 40
_SHARD = re.compile(r"\[(?:.*-)?(pg\d+\.\d+|seeds\d+)\b")


def pytest_addoption(parser: pytest.Parser, pluginmanager: pytest.PytestPluginManager) -> None:
    pluginmanager.register(ci)
    group = parser.getgroup("tiers")
    group.addoption("--fast", action="store_true", help="Run only tests that need no server: lint, unit and sim.")
    group.addoption("--all", action="store_true", help="Also run the extended tier and the older PostgreSQL version.")


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("fast") and config.getoption("all"):
        raise pytest.UsageError("--fast and --all exclude each other")
    if not hasattr(config, "workerinput") and config.args_source is not pytest.Config.ArgsSource.ARGS:
        config.pluginmanager.register(_FastTierReport(config))


def _is_fast(nodeid: str) -> bool:
    return nodeid.partition("tests/")[2].partition("/")[0] in _FAST_TIERS


class _FastTierReport:
    """Plugin that prints the result of the fast tiers as soon as they have ended, with an estimate for the rest."""

    def __init__(self, config: pytest.Config) -> None:
        self._config = config
        self._started_s = time.monotonic()
        self._pending: set[str] = set()
        self._failed: set[str] = set()
        self._remaining_count = 0

    def pytest_collection_finish(self, session: pytest.Session) -> None:
        self.pytest_xdist_node_collection_finished([item.nodeid for item in session.items])

    @pytest.hookimpl(optionalhook=True)
    def pytest_xdist_node_collection_finished(self, ids: list[str]) -> None:
        self._pending = set(filter(_is_fast, ids))
        self._remaining_count = len(ids) - len(self._pending)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.nodeid not in self._pending:
            return
        if report.failed:
            self._failed.add(report.nodeid)
        if report.when == "teardown":
            self._pending.remove(report.nodeid)
        if not self._pending and self._remaining_count:
            self._print()

    def _print(self) -> None:
        minutes = (time.monotonic() - self._started_s) / 60
        estimate = "hours" if self._config.getoption("all") else f"about {_REMAINING_TIME_FACTOR * minutes:.0f} minutes"
        writer = self._config.get_terminal_writer()
        writer.line(
            f"\nThe lint, unit and simulator tests {'FAILED' if self._failed else 'passed'} in {minutes:.1f} minutes."
        )
        for nodeid in sorted(self._failed):
            writer.line(f"  {nodeid}")
        writer.line(f"The {self._remaining_count} tests with real servers take {estimate}. Ctrl-C stops them.")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Skip the directories of other tiers. pytest does not call this hook for paths on the command line."""
    if collection_path.parent not in _TEST_ROOTS or config.getoption("all"):
        return None
    return collection_path.name not in (_FAST_TIERS if config.getoption("fast") else _DEFAULT_TIERS) or None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Deselect extended cases, and order the others: the fast tiers for an early result, then the longest groups."""
    if not config.getoption("all"):
        older = {version_id(installation) for installation in oldest_and_newest()[:-1]}
        is_fast = config.getoption("fast")
        deselected = [
            item
            for item in items
            if item.get_closest_marker("extended")
            or _find_shard(item.nodeid) in older
            or (is_fast and item.get_closest_marker("live"))
        ]
        config.hook.pytest_deselected(items=deselected)
        excluded = set(deselected)
        items[:] = [item for item in items if item not in excluded]
    items.sort(key=_rank)


def _rank(item: pytest.Item) -> tuple[bool, bool, bool]:
    return not _is_fast(item.nodeid), not item.nodeid.startswith(_WITHOUT_PROXY), _SHARED_CLUSTER not in item.nodeid


def pytest_sessionstart(session: pytest.Session) -> None:
    """Start compiling the proxy at idle priority if the ``e2e`` tier will need it."""
    config = session.config
    is_whole_tier = config.args_source is not pytest.Config.ArgsSource.ARGS
    if is_whole_tier and not (config.getoption("fast") or config.option.collectonly or hasattr(config, "workerinput")):
        start_build(sys.prefix)


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """Use two workers for whole tiers, and none for paths on the command line."""
    is_whole_tier = config.args_source is not pytest.Config.ArgsSource.ARGS
    return 2 if is_whole_tier and len(os.sched_getaffinity(0)) > 1 else 0


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> LoadScopeScheduling:
    """Send the tests of one file and PostgreSQL version to one worker, because they share servers.

    All of ``e2e/shared`` counts as one file.
    """
    from xdist.scheduler import LoadScopeScheduling

    class ByFileAndShard(LoadScopeScheduling):  # type: ignore[misc]  # xdist has no types
        def _split_scope(self, nodeid: str) -> str:
            return (_SHARED_CLUSTER if _SHARED_CLUSTER in nodeid else nodeid.split("::", 1)[0]) + _find_shard(nodeid)

    return ByFileAndShard(config, log)


@pytest.hookimpl(wrapper=True, tryfirst=True)  # the wait must not count against the test's timeout
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Keep the other workers idle during a test marked ``exclusive``."""
    if not hasattr(item.config, "workerinput"):
        return (yield)
    directory = Path(item.config.option.basetemp).parent  # common to all workers
    with (directory / "running.lock").open("w") as running:
        with (directory / "waiting.lock").open("w") as waiting:  # keeps later tests from overtaking an exclusive one
            fcntl.flock(waiting, fcntl.LOCK_EX)
            fcntl.flock(running, fcntl.LOCK_EX if item.get_closest_marker("exclusive") else fcntl.LOCK_SH)
        try:
            return (yield)
        finally:
            fcntl.flock(running, fcntl.LOCK_UN)  # a forked child may still have the file open


def _find_shard(nodeid: str) -> str:
    match = _SHARD.search(nodeid)
    return match[1] if match else ""


@pytest.fixture(scope="module", autouse=True)
def _freeze_heap(request: pytest.FixtureRequest) -> None:
    """Exempt what earlier modules left on the heap from garbage collection, which otherwise dominates these tiers."""
    if _is_fast(request.node.nodeid):
        gc.collect()
        gc.freeze()


@pytest.fixture(autouse=True)
def _restore_logging() -> Iterator[None]:
    """Undo the log configuration of a command that ran in this process, which would hide messages from later tests."""
    configure, saved = structlog.configure, structlog.get_config()

    def configure_without_cache(**options: Any) -> None:
        options["cache_logger_on_first_use"] = False  # a cached logger would keep its level
        configure(**options)

    with mock.patch.object(structlog, "configure", configure_without_cache):
        yield
    configure(**saved)


@pytest.fixture
def open_path() -> Iterator[Path]:
    """Yield a directory that every OS user can enter, unlike ``tmp_path``."""
    path = Path(tempfile.mkdtemp(prefix="holdfast-open-"))
    path.chmod(0o755)
    yield path
    shutil.rmtree(path)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Attach the end of each agent's log to a failed test of a local cluster, whose directory is removed afterwards."""
    report = yield
    root = getattr(item, "funcargs", {}).get("running")
    if report.failed and isinstance(root, Path):
        for log in sorted(root.glob("*/log/agent.log")):
            lines = log.read_text(errors="replace").splitlines()[-_AGENT_LOG_LINES:]
            report.sections.append((str(log.relative_to(root)), "\n".join(lines)))
    return report
