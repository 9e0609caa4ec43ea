"""A cluster whose agents, proxy and commands run a copy of the package that has no features."""

import asyncio
import itertools
import json
import os
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import psycopg
import pytest
import tomlkit
from pydantic import BaseModel

import holdfast
from holdfast.core.config.toml_writer import to_toml
from holdfast.postgres.installation import Installation
from holdfast_lab.drill.hosts.probes import fetch
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.layout import PROXY_NAME
from tests.support.e2e.fixtures import TIMEOUT_S, connect, current_leader, other_node, run_cluster, wait_until_healthy

pytestmark = pytest.mark.live

EMPTY_LIST = """
import os
from pathlib import Path

FEATURES = ()
Path(__file__).with_name(f"{os.getpid()}.pid").touch()
"""
"""The only file in ``features``. It records each process that imports it."""


@pytest.fixture(scope="module")
def core(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the directory that contains the copy."""
    directory = tmp_path_factory.mktemp("core")
    ignored = shutil.ignore_patterns("features", "__pycache__")
    package = shutil.copytree(Path(holdfast.__file__).parent, directory / "holdfast", ignore=ignored)
    (package / "features").mkdir()
    (package / "features/__init__.py").write_text(EMPTY_LIST)
    return directory


@pytest.fixture(scope="module")
def running(installation: Installation, core: Path) -> Iterator[Path]:
    def to_core_toml(settings: BaseModel, heading: str) -> str:
        document = tomlkit.parse(to_toml(settings, heading))
        return tomlkit.dumps({name: table for name, table in document.items() if name not in ("backup", "capture")})

    def build_command(*arguments: str) -> tuple[str, ...]:
        return ("env", f"PYTHONPATH={core}", sys.executable, "-m", "holdfast.cli", *arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("holdfast_lab.sandbox.configs.to_toml", to_core_toml)
        patch.setattr("holdfast_lab.sandbox.servers._build_command", build_command)
        with run_cluster(installation, {"wal_level": "logical"}) as root:
            yield root


def has_run_copy(core: Path, pid: int) -> bool:
    return (core / f"holdfast/features/{pid}.pid").exists()


async def run(core: Path, cluster: LocalCluster, *arguments: str) -> tuple[int | None, str]:
    """Run a command of the copy, and return its exit status and its output."""
    command = (sys.executable, "-m", "holdfast.cli", *arguments, "--config", str(cluster.layout.client_config))
    environment = {**os.environ, "PYTHONPATH": str(core)}
    process = await asyncio.create_subprocess_exec(
        *command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    )
    output, _ = await process.communicate()
    assert has_run_copy(core, process.pid)
    return process.returncode, output.decode()


async def wait_for_healthy_status(core: Path, cluster: LocalCluster) -> Any:
    deadline_s = asyncio.get_running_loop().time() + TIMEOUT_S
    while True:
        code, output = await run(core, cluster, "status", "--json")
        if code == 0:
            return json.loads(output)
        assert asyncio.get_running_loop().time() < deadline_s, output


class Writer:
    """A client that inserts rows through the proxy, and reconnects after an error."""

    def __init__(self, dsn: str) -> None:
        self.acknowledged: set[int] = set()
        self._dsn = dsn
        self._has_written = asyncio.Event()

    async def run(self) -> None:
        numbers = itertools.count()
        while True:
            with suppress(psycopg.Error):
                async with await connect(self._dsn) as connection:
                    for number in numbers:
                        await connection.execute("INSERT INTO writes VALUES (%s)", (number,))
                        self.acknowledged.add(number)
                        self._has_written.set()

    async def wait_for_writes(self) -> None:
        async with asyncio.timeout(TIMEOUT_S):
            for _ in range(20):
                self._has_written.clear()
                await self._has_written.wait()


@asynccontextmanager
async def keep_writing(cluster: LocalCluster) -> AsyncIterator[None]:
    """Write before, during and after the block, and then check that every acknowledged row exists."""
    await fetch(cluster.write_dsn, "DROP TABLE IF EXISTS writes; CREATE TABLE writes (id int PRIMARY KEY)")
    writer = Writer(cluster.write_dsn)
    task = asyncio.create_task(writer.run())
    try:
        await writer.wait_for_writes()
        yield
        await writer.wait_for_writes()
    finally:
        task.cancel()
        await asyncio.wait([task])
    stored = {number for (number,) in await fetch(cluster.write_dsn, "SELECT id FROM writes")}
    assert writer.acknowledged - stored == set()


async def test_agents_and_proxy_run_the_copy(core: Path, cluster: LocalCluster) -> None:
    await cluster.wait_until_proxy_ready()
    for name in (*cluster.nodes, PROXY_NAME):
        process = cluster.read_supervisor_state().processes[name].process
        assert process is not None
        assert has_run_copy(core, process.pid), name
    code, output = await run(core, cluster, "backup", "list")
    assert (code, "No such command 'backup'" in output) == (2, True), output


async def test_status_succeeds_only_while_the_cluster_is_healthy(core: Path, cluster: LocalCluster) -> None:
    status = await wait_for_healthy_status(core, cluster)
    assert sorted(node["role"] for node in status["nodes"]) == ["primary", "standby", "standby"]
    assert status["healthy"]
    code, output = await run(core, cluster, "status")
    assert (code, "\nhealth      ok" in output) == (0, True), output
    code, output = await run(core, cluster, "check", "failover")
    assert code == 0, output

    assert (await run(core, cluster, "pause"))[0] == 0
    code, output = await run(core, cluster, "status")
    assert (await run(core, cluster, "resume"))[0] == 0
    assert (code, "automatic failover is paused [cluster_degraded]" in output) == (1, True), output


async def test_switchover_loses_no_write(core: Path, cluster: LocalCluster) -> None:
    await wait_for_healthy_status(core, cluster)
    target = other_node(cluster, await current_leader(cluster))
    async with keep_writing(cluster):
        code, output = await run(core, cluster, "switchover", "--to", target)
        assert code == 0, output
    assert await current_leader(cluster) == target


async def test_crash_of_the_primary_loses_no_write_and_it_rejoins(core: Path, cluster: LocalCluster) -> None:
    await wait_for_healthy_status(core, cluster)
    former = await current_leader(cluster)
    async with keep_writing(cluster):
        await cluster.kill_postgres(former)
    await wait_until_healthy(cluster)
    status = await wait_for_healthy_status(core, cluster)
    assert status["primary"] != former
    assert [(n["role"], n["streaming"]) for n in status["nodes"] if n["name"] == former] == [("standby", True)]


async def test_switchover_refuses_to_lose_a_logical_slot(core: Path, cluster: LocalCluster) -> None:
    await wait_for_healthy_status(core, cluster)
    primary = await current_leader(cluster)
    dsn = await cluster.direct_dsn(primary)
    await fetch(dsn, "SELECT pg_create_logical_replication_slot('orders', 'pgoutput')")
    code, output = await run(core, cluster, "switchover")
    assert (code, "would lose logical slots" in output, "orders" in output) == (1, True, True), output
    assert await current_leader(cluster) == primary
    await fetch(dsn, "SELECT pg_drop_replication_slot('orders')")
