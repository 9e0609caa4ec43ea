"""Helpers for tests of ``holdfast backup`` on a local cluster."""

import asyncio
import contextlib
import json
import subprocess
from collections.abc import Callable
from typing import Any

import psutil

from holdfast.features.backup.dcs_records import read_summary
from holdfast.features.backup.summary import BackupSummary
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.cli.runner import holdfast
from tests.support.e2e.fixtures import TIMEOUT_S
from tests.support.e2e.scenarios import process_of


async def attempt(cluster: LocalCluster, *arguments: object) -> subprocess.CompletedProcess[str]:
    return await asyncio.to_thread(holdfast, *arguments, "--dir", cluster.layout.root)


async def run_json(cluster: LocalCluster, *arguments: object) -> Any:
    done = await attempt(cluster, *arguments, "--json")
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads(done.stdout)


async def wait_for_summary(cluster: LocalCluster, predicate: Callable[[BackupSummary], object]) -> BackupSummary:
    async with asyncio.timeout(TIMEOUT_S):
        while (summary := await read_summary(cluster)) is None or not predicate(summary):  # noqa: ASYNC110
            await asyncio.sleep(0.1)
    return summary


async def suspend_engine(cluster: LocalCluster, node: str) -> psutil.Process:
    """Wait until a node's agent runs the engine for a backup, and stop that process with SIGSTOP."""
    agent = process_of(cluster, node)
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            for child in agent.children(recursive=True):
                with contextlib.suppress(psutil.NoSuchProcess):
                    if "--start-fast" in child.cmdline():
                        child.suspend()
                        return child
            await asyncio.sleep(0.02)
