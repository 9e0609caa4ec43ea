"""A local cluster whose processes run different versions of Holdfast, with this version's dependencies."""

import asyncio
import contextlib
import os
import re
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from unittest import mock

import pytest

from holdfast import __version__
from holdfast.core.config.policy import Policy
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.layout import PROXY_NAME, ClusterLayout, remove_cluster
from holdfast_lab.sandbox.prerequisites import find_server_user, make_temporary_root
from tests.support.cli.runner import DEADLINE_S
from tests.support.e2e.fixtures import wait_until_healthy
from tests.support.installations import any_bin_dir
from tests.support.ports import next_window
from tests.support.project_files import ROOT

PREVIOUS_REF = "HOLDFAST_PREVIOUS_REF"
FIRST_RELEASE = "2a10ae5ab8980306290d72aaa592a5796e931957"
"""The commit of version 0.3.0, from which upgrades start."""

# A daemon runs the sources that a link beside its configuration file names, and any other process those of its parent.
_SITE_CUSTOMIZE = """
import os, sys
if "--config" in sys.orig_argv:
    link = sys.orig_argv[sys.orig_argv.index("--config") + 1] + ".sources"
    if os.path.islink(link):
        os.environ["TESTED_SOURCES"] = os.readlink(link)
sources = os.environ["TESTED_SOURCES"]
sys.path[:0] = [sources, os.path.join(os.path.dirname(sources), "lab/src")]
"""


@dataclass(frozen=True)
class Release:
    version: str
    sources: Path

    def install(self, cluster: LocalCluster, *names: str) -> None:
        """Make these processes run this release from their next start."""
        for name in names:
            config = cluster.layout.proxy_config(name) if name == PROXY_NAME else cluster.layout.node_config(name)
            link = Path(f"{config}.sources")
            link.unlink(missing_ok=True)
            link.symlink_to(self.sources)

    async def run(self, root: Path, command: str, statuses: tuple[int, ...] = (0,)) -> str:
        """Run a command of this release on the cluster in ``root``; return its output, or else its error message."""
        print(f"{self.version}: holdfast {command}", flush=True)
        arguments = [sys.executable, "-m", "holdfast.cli", *command.split(), "--dir", str(root)]
        environment = {**os.environ, "TESTED_SOURCES": str(self.sources)}
        done = await asyncio.to_thread(
            lambda: subprocess.run(arguments, env=environment, capture_output=True, text=True, timeout=DEADLINE_S)
        )
        assert done.returncode in statuses, f"{self.version}: {command}\n{done.stdout}{done.stderr}"
        assert "Traceback" not in done.stderr, done.stderr
        return done.stdout if 0 in statuses else done.stdout + done.stderr


CURRENT = Release(__version__, ROOT / "src")


def _git(*arguments: str) -> bytes:
    return subprocess.run(["git", *arguments], cwd=ROOT, stdout=subprocess.PIPE, check=True).stdout


def find_previous_ref() -> str:
    """Return the ref in the environment, or the last release tag, or else `FIRST_RELEASE`."""
    if not (ROOT / ".git").exists() or _git("rev-parse", "--is-shallow-repository").strip() == b"true":
        pytest.skip("needs the history of the repository")
    if ref := os.environ.get(PREVIOUS_REF):
        return ref
    if tags := _git("tag", "--list", "v[0-9]*", "--merged=HEAD", "--no-contains=HEAD", "--sort=-v:refname").split():
        return tags[0].decode()
    return FIRST_RELEASE


def export_previous(directory: Path, *paths: str) -> None:
    """Write the previous release's files to ``directory``: all, or those of ``paths`` that it has."""
    ref = find_previous_ref()
    present = _git("ls-tree", "--name-only", ref, *paths).decode().split()
    archive = _git("-c", "tar.umask=022", "archive", ref, *present)
    directory.mkdir(parents=True, exist_ok=True)
    # tarfile has no extraction filters in Debian 12's Python.
    subprocess.run(["tar", "-x", "--no-same-owner", "-C", directory], input=archive, check=True)


def extract_previous(directory: Path) -> Release:
    export_previous(directory, "src", "lab/src")
    return _set_version(directory / "src", choose_previous_version(directory))


def choose_previous_version(directory: Path) -> str:
    """Return the version of the exported sources, or a lower one if it could not be told from this version."""
    (version,) = re.findall(r'__version__ = "(.+)"', (directory / "src/holdfast/__init__.py").read_text())
    return "0.0.0" if version == __version__ else str(version)


def build_next(directory: Path) -> Release:
    """Return a copy of this version whose policy has gained ``future_limit``."""
    sources = shutil.copytree(CURRENT.sources, directory / "src", ignore=shutil.ignore_patterns("*.so"))
    policy = sources / Path(*Policy.__module__.split(".")).with_suffix(".py")
    field = '    future_limit: Annotated[int, AddedIn("999.0.0")] = 0\n'
    text = policy.read_text().replace("    paused: bool", f"{field}    paused: bool")
    policy.write_text(text.replace("compatibility import ", "compatibility import AddedIn, "))
    return _set_version(sources, "999.0.0")


def _set_version(sources: Path, version: str) -> Release:
    path = sources / "holdfast/__init__.py"
    path.write_text(re.sub(r'__version__ = ".+"', f'__version__ = "{version}"', path.read_text()))
    return Release(version, sources)


@contextlib.asynccontextmanager
async def run_release(release: Release, directory: Path) -> AsyncIterator[LocalCluster]:
    """Yield a cluster with TLS that ``release`` has created, so that all its files and keys are of that release."""
    next_window()
    (directory / "sitecustomize.py").write_text(_SITE_CUSTOMIZE)
    root = make_temporary_root(3, find_server_user())
    with mock.patch.dict(os.environ, PYTHONPATH=str(directory), HOLDFAST_PG_BINDIR=str(any_bin_dir())):
        os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # dozens of processes would each compile the sources
        try:
            await release.run(root, "up --tls")
            cluster = LocalCluster.open(root)
            try:
                await wait_until_healthy(cluster)
                yield cluster
            finally:
                await cluster.close()
        finally:
            if ClusterLayout(root).exists():
                await LocalCluster.open(root).stop()
            remove_cluster(ClusterLayout(root))
