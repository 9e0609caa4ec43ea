"""Plugins and fixtures for all tests."""

import gc
import os
import shutil
import signal
import tempfile
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import structlog
from hypothesis import settings

from tools.launcher import build_cache

build_cache.uninstall()  # tests patch the sources; the processes that they start use the compiled proxy

import tests.support.ports as _ports  # noqa: E402 - claims a port range before any test allocates a port
from tests.support import ci, tiers  # noqa: E402

__all__ = ["_ports"]

# A shell starts background jobs with SIGINT ignored, and child processes would inherit that.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)

# Commands wrap their output at COLUMNS, which readline exports without updating os.environ.
os.environ.pop("COLUMNS", None)
os.unsetenv("COLUMNS")

settings.register_profile("shared-machine", deadline=None, max_examples=60)
settings.load_profile("shared-machine")

_AGENT_LOG_LINES = 40
_LOG_CONFIG = structlog.get_config()


def pytest_addoption(pluginmanager: pytest.PytestPluginManager) -> None:
    pluginmanager.register(ci)
    pluginmanager.register(tiers)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Import the test modules without garbage collection, which would find almost nothing to free."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()


@pytest.fixture(scope="module", autouse=True)
def _freeze_heap() -> None:
    """Exempt what earlier modules left on the heap from garbage collection, which otherwise dominates short tests."""
    gc.collect()
    gc.freeze()


@pytest.fixture(autouse=True)
def _restore_logging() -> Iterator[None]:
    """Undo the log configuration of a command that ran in this process, which would hide messages from later tests."""
    configure = structlog.configure
    configure(**_LOG_CONFIG)  # an object that a test module creates on import may have changed it

    def configure_without_cache(**options: Any) -> None:
        options["cache_logger_on_first_use"] = False  # a cached logger would keep its level
        configure(**options)

    with mock.patch.object(structlog, "configure", configure_without_cache):
        yield
    configure(**_LOG_CONFIG)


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
