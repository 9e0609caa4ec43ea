"""A pytest plugin that selects a tier of tests, and distributes it over worker processes.

The default is the quick tier, and the tests of changed packages. ``--full`` adds the other tests with servers, and
``--all`` the extended tier. Paths on the command line run regardless of their tier, except for cases marked
``extended``.
"""

import fcntl
import os
import re
import shutil
import subprocess
import tempfile
import zlib
from collections.abc import Generator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from tests.support.changes import belongs_to_change, list_changed_paths
from tests.support.installations import oldest_and_newest, version_id

if TYPE_CHECKING:
    from xdist.scheduler import LoadScopeScheduling

QUICK_LIST = Path(__file__).parents[1] / "quick.txt"
_QUICK_LINES = [line for line in QUICK_LIST.read_text().splitlines() if line and not line.startswith("#")]
QUICK_PATHS = tuple(line for line in _QUICK_LINES if not line.startswith("!"))
EXCLUDED_PATHS = tuple(line.removeprefix("!") for line in _QUICK_LINES if line.startswith("!"))

_CLUSTER_TESTS = "tests/e2e/"
_START_ORDER = (_CLUSTER_TESTS, "tests/lint/", "tests/sim/", "tests/unit/", "")
"""Long groups start first, so that the workers finish together."""
WORKERS_MAX = 12
"""Each process needs one of the 15 slots of `tests.support.ports`."""
_MEMORY_DIR = "/dev/shm"
_SPACE_PER_WORKER_BYTES = 2**30
_SHARD = re.compile(r"\[(?:.*-)?(pg\d+\.\d+|seeds\d+)\b")
_CHANGED_PATHS = pytest.StashKey[list[str]]()


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("tiers")
    group.addoption("--full", action="store_true", help="Also run the other integration and end-to-end tests.")
    group.addoption("--all", action="store_true", help="Like --full, with the extended tier and the oldest PostgreSQL.")
    group.addoption("--skip-quick", action="store_true", help="With --full or --all, omit the quick tier.")
    group.addoption("--since", metavar="COMMIT", help="Add the tests of the packages that differ from it, not HEAD.")
    group.addoption("--only-quick", action="store_true", help="Omit the tests of the packages that have changed.")


def is_quick(path: str) -> bool:
    return path.startswith(QUICK_PATHS) and not path.startswith(EXCLUDED_PATHS)


def _has_paths(config: pytest.Config) -> bool:
    return config.args_source is pytest.Config.ArgsSource.ARGS


def runs_full_tier(config: pytest.Config) -> bool:
    return not _has_paths(config) and bool(config.getoption("full") or config.getoption("all"))


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("skip_quick") and not runs_full_tier(config):
        raise pytest.UsageError("--skip-quick needs --full or --all, and no paths")
    config.stash[_CHANGED_PATHS] = _find_changes(config)
    if not _has_paths(config) and config.option.durations is None:
        config.option.durations = 10
    # Extended tests inject disk faults, and their simulated hosts have their own /dev/shm.
    needs_disk = config.getoption("all") or any("extended" in argument for argument in config.args)
    if not needs_disk and (parent := find_memory_dir(config.getoption("numprocesses", None) or 1)):
        _keep_temporary_files_in(parent, config)


def _find_changes(config: pytest.Config) -> list[str]:
    commit = config.getoption("since")
    if _has_paths(config) or runs_full_tier(config) or config.getoption("only_quick"):
        if commit:
            raise pytest.UsageError("--since cannot be combined with paths, --only-quick, --full or --all")
        return []
    try:
        return list_changed_paths(config.rootpath, commit or "HEAD")
    except (OSError, subprocess.CalledProcessError) as error:
        if not commit:
            return []  # a source archive has no history
        detail = error.stderr.strip() if isinstance(error, subprocess.CalledProcessError) else error
        raise pytest.UsageError(f"could not compare the working tree with {commit}: {detail}") from error


def pytest_report_header(config: pytest.Config) -> list[str]:
    count = len(config.stash[_CHANGED_PATHS])
    return [f"changed files: {count}; their packages' tests are added (see --only-quick)"] if count else []


def find_memory_dir(worker_count: int) -> str | None:
    """Return a tmpfs that is large enough, if TMPDIR is unset. Copying and syncing data directories is slow on disk."""
    if "TMPDIR" in os.environ or not os.access(_MEMORY_DIR, os.W_OK) or os.statvfs(_MEMORY_DIR).f_flag & os.ST_NOEXEC:
        return None
    return _MEMORY_DIR if shutil.disk_usage(_MEMORY_DIR).free >= worker_count * _SPACE_PER_WORKER_BYTES else None


def _keep_temporary_files_in(parent: str, config: pytest.Config) -> None:
    directory = tempfile.mkdtemp(prefix="hf", dir=parent)  # short, because socket paths have 107 bytes
    os.chmod(directory, 0o1777)
    config.add_cleanup(lambda: shutil.rmtree(directory, ignore_errors=True))
    os.environ["TMPDIR"] = directory
    tempfile.tempdir = None


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Leave the modules of other tiers unimported. pytest does not call this hook for paths on the command line."""
    if collection_path.name == "extended" and not config.getoption("all"):
        return True
    if _has_paths(config) or runs_full_tier(config) or not collection_path.match("test_*.py"):
        return None
    module = collection_path.relative_to(config.rootpath).as_posix()
    if is_quick(module) or belongs_to_change(config.rootpath, module, config.stash[_CHANGED_PATHS]):
        return None
    return True


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    older_versions = {version_id(installation) for installation in oldest_and_newest()[:-1]}

    def is_selected(item: pytest.Item) -> bool:
        if item.get_closest_marker("extended") or _find_shard(item.nodeid) in older_versions:
            return bool(config.getoption("all"))
        return not (config.getoption("skip_quick") and is_quick(item.nodeid))

    config.hook.pytest_deselected(items=[item for item in items if not is_selected(item)])
    items[:] = sorted(filter(is_selected, items), key=_rank)


def _rank(item: pytest.Item) -> tuple[int, bool]:
    position = next(position for position, prefix in enumerate(_START_ORDER) if item.nodeid.startswith(prefix))
    return position, not item.nodeid.startswith(f"{_CLUSTER_TESTS}shared/")


def _find_shard(nodeid: str) -> str:
    match = _SHARD.search(nodeid)
    return match[1] if match else ""


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """Return the number of worker processes, or 0 to run the tests in this one."""
    core_count = len(os.sched_getaffinity(0))
    if _has_paths(config) or core_count == 1:
        return 0
    if config.getoption("all"):  # most extended tests keep a whole cluster busy
        return min(max(2, core_count // 2), WORKERS_MAX)
    if config.getoption("full"):  # a cluster uses CPU time as long as it runs, so slowing its tests adds work
        return min(core_count, WORKERS_MAX)
    return min(core_count + 1, WORKERS_MAX)  # the extra worker runs while another waits for a server


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> LoadScopeScheduling:
    """Send the tests of one file and PostgreSQL version to one worker, because they share servers.

    The end-to-end files form only a few groups. That limits how many clusters run at once, and how often the cluster
    of ``e2e/shared`` is created.
    """
    from xdist.scheduler import LoadScopeScheduling

    class ByFileAndShard(LoadScopeScheduling):  # type: ignore[misc]  # xdist has no types
        def _split_scope(self, nodeid: str) -> str:
            file = nodeid.partition("::")[0]
            if file.startswith(_CLUSTER_TESTS):
                group_count = max(1, self.numnodes // 2)
                return f"{_CLUSTER_TESTS}{zlib.crc32(file.encode()) % group_count}"
            return file + _find_shard(nodeid)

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
