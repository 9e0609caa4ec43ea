"""Canaries that are refused, interrupted or promoted, and those that restart a server."""

import asyncio
import contextlib
import json
import shutil
import signal
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any

import psycopg
import pytest
import tomlkit

from holdfast.cluster.cluster_config import read_config
from holdfast.cluster.status import read_status
from holdfast.cluster.switchover import switch_over
from holdfast.core.model.errors import HoldfastError
from holdfast.postgres.installation import Installation
from holdfast.system.tasks import cancel_and_wait
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.cli.runner import assert_refused, holdfast
from tests.support.e2e.fixtures import TIMEOUT_S, connect, current_leader, wait_until_healthy
from tests.support.e2e.scenarios import postmaster, process_of
from tests.support.installations import oldest_and_newest, version_id

pytestmark = [
    pytest.mark.live,
    pytest.mark.parametrize("installation", oldest_and_newest()[-1:], indirect=True, ids=version_id, scope="module"),
]
ENDLESS = ("config", "set", "--canary", "--observe", "600")


@contextlib.asynccontextmanager
async def reading(cluster: LocalCluster, sql: str = "SELECT 1") -> AsyncIterator[None]:
    async def read() -> None:
        while True:
            with contextlib.suppress(psycopg.Error):
                async with await connect(cluster.read_dsn) as connection:
                    while True:
                        with contextlib.suppress(psycopg.DataError):
                            await connection.execute(sql.encode())
                        await asyncio.sleep(0.02)  # think time
            await asyncio.sleep(0.1)

    readers = [asyncio.create_task(read()) for _ in range(8)]
    try:
        yield
    finally:
        await cancel_and_wait(*readers)


@contextlib.asynccontextmanager
async def command(cluster: LocalCluster, *arguments: str) -> AsyncIterator[asyncio.subprocess.Process]:
    program = (sys.executable, "-m", "holdfast.cli", *arguments, "--json", "--dir", str(cluster.layout.root))
    process = await asyncio.create_subprocess_exec(*program, stdout=asyncio.subprocess.PIPE)
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


async def read_output(process: asyncio.subprocess.Process) -> Any:
    return json.loads((await process.communicate())[0])


async def run(cluster: LocalCluster, *arguments: str) -> Any:
    async with command(cluster, *arguments) as process:
        return await read_output(process)


async def show(cluster: LocalCluster, node: str, name: str) -> object:
    with contextlib.suppress(psycopg.OperationalError):
        async with await connect(cluster.superuser_dsn(node, "postgres")) as connection:
            return (await (await connection.execute(f"SHOW {name}")).fetchall())[0][0]
    return None


async def until(condition: Callable[[], Awaitable[object]]) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        while not await condition():  # noqa: ASYNC110
            await asyncio.sleep(0.2)


async def wait_for_comparison(cluster: LocalCluster) -> None:
    async def is_comparing() -> bool:
        return any("compare" in procedure.activity for procedure in (await read_status(cluster)).procedures)

    await until(is_comparing)


async def find_canary(cluster: LocalCluster) -> str:
    return min(set(cluster.nodes) - {await current_leader(cluster)})


async def test_canary_is_refused_without_reads_or_with_an_override(cluster: LocalCluster) -> None:
    async def refuse(text: str, *arguments: str) -> None:
        assert_refused(await asyncio.to_thread(holdfast, *arguments, "--canary", "--dir", cluster.layout.root), text)

    await refuse("no proxy reports reads", "config", "set", "work_mem=5MB")
    await refuse("no restart is pending", "restart", "--rolling")
    plan = await run(cluster, "config", "set", "--canary", "--dry-run", "checkpoint_timeout=10min")
    assert "do not exercise checkpoint_timeout" in plan["canary"]["warnings"][0]
    node = await find_canary(cluster)
    async with await connect(cluster.superuser_dsn(node, "postgres")) as connection:
        await connection.execute("ALTER SYSTEM SET work_mem = '6MB'")
        await refuse(f"{node} has its own value of work_mem", "config", "set", "work_mem=5MB")
        await connection.execute("ALTER SYSTEM RESET work_mem")
    await run(cluster, "config", "policy", "set", f"{node}.readable=false")
    await refuse("two readable standbys", "config", "set", "work_mem=5MB")
    await run(cluster, "config", "policy", "set", f"{node}.readable=true")
    assert not (await read_status(cluster)).procedures


async def test_agent_rolls_back_after_the_command_is_killed(cluster: LocalCluster) -> None:
    node = await find_canary(cluster)
    async with reading(cluster), command(cluster, *ENDLESS, "max_files_per_process=900"):
        await wait_for_comparison(cluster)
        assert await show(cluster, node, "max_files_per_process") == "900"

    async def is_rolled_back() -> bool:
        return "the command has stopped" in ((await read_status(cluster)).feature_values["last_canary"] or "")

    await until(is_rolled_back)
    assert await show(cluster, node, "max_files_per_process") == "1000"
    assert "max_files_per_process" in (await run(cluster, "config", "canary", "abort"))["aborted"]
    assert not (await read_status(cluster)).procedures


@pytest.mark.parametrize(("name", "value"), [("work_mem", "5MB"), ("max_files_per_process", "900")])
async def test_promoted_canary_does_not_have_the_change(cluster: LocalCluster, name: str, value: str) -> None:
    node = await find_canary(cluster)
    previous = await show(cluster, node, name)
    async with reading(cluster), command(cluster, *ENDLESS, f"{name}={value}") as process:
        await wait_for_comparison(cluster)
        assert await show(cluster, node, name) == value
        with contextlib.suppress(HoldfastError):  # the voters may replace a candidate that restarts
            await switch_over(cluster, node)
        await cluster.wait_until_serving(lambda step: None)
        assert await show(cluster, await current_leader(cluster), name) == previous
        canary = (await read_output(process))["canary"]
    assert (canary["result"], canary["reason"]) == ("inconclusive", "the node was promoted")


async def test_harmful_restart_restores_previous_parameters_and_binaries(
    cluster: LocalCluster, installation: Installation
) -> None:
    node, copy = await find_canary(cluster), cluster.layout.root / "new-version"
    shutil.copytree(installation.bin_dir, copy / installation.bin_dir.relative_to("/"))
    for parent in installation.bin_dir.parents:  # the programs find their libraries by relative paths
        for path in parent.iterdir():
            if not (link := copy / path.relative_to("/")).exists():
                link.symlink_to(path)
    new_bin_dir = copy / installation.bin_dir.relative_to("/")
    for name in cluster.nodes:
        file = cluster.layout.node_config(name)
        document: Any = tomlkit.parse(file.read_text())
        document["postgres"]["bin_dir"] = str(new_bin_dir)
        file.write_text(tomlkit.dumps(document))
        process_of(cluster, name).send_signal(signal.SIGHUP)

    async def is_pending() -> bool:
        return all(status and status.previous_bin_dir for status in (await read_config(cluster)).nodes.values())

    await until(is_pending)
    await run(cluster, "config", "set", "max_files_per_process=900")
    async with reading(cluster, "SELECT 1 / (current_setting('max_files_per_process')::int - 900)"):
        canary = (await run(cluster, "restart", "--rolling", "--canary"))["canary"]
    assert canary["result"] == "harmful"
    assert "error rate" in canary["reason"]
    assert await show(cluster, node, "max_files_per_process") == "1000"
    assert (await read_config(cluster)).config.parameters["max_files_per_process"] == "1000"
    assert Path(postmaster(cluster, node).exe()).parent == installation.bin_dir.resolve()

    await wait_until_healthy(cluster)
    async with reading(cluster):
        output = await run(cluster, "restart", "--rolling", "--canary")
    assert output["canary"]["result"] == "passed"
    assert {Path(postmaster(cluster, name).exe()).parent for name in cluster.nodes} == {new_bin_dir}
