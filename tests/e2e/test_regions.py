"""The documented commands for a pair of local regions."""

import asyncio
import os
import shlex
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from holdfast.postgres.installation import Installation
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.layout import ClusterLayout, remove_cluster
from tests.support.cli.runner import assert_refused, holdfast
from tests.support.e2e.fixtures import connect, run_cluster
from tests.support.project_files import read_commands

pytestmark = [pytest.mark.live, pytest.mark.timeout(400)]


@pytest.fixture(scope="module")
def running(installation: Installation) -> Iterator[Path]:
    with run_cluster(installation, {}) as root:
        try:
            yield root
        finally:
            holdfast("down", "--dir", root / "region")
            remove_cluster(ClusterLayout(root).second_region)


async def test_documented_commands_add_switch_promote_and_rejoin(cluster: LocalCluster, tmp_path: Path) -> None:
    (tmp_path / "holdfast").write_text(f'#!/bin/sh\nexec {sys.executable} -m holdfast.cli "$@"\n')
    (tmp_path / "holdfast").chmod(0o755)
    environment = {"PATH": f"{tmp_path}:{os.environ['PATH']}"}

    async def run(line: str) -> str:
        # The servers' user cannot enter tmp_path.
        arguments = shlex.split(line.replace("holdfast-data", str(cluster.layout.root)))[1:]
        arguments += [] if "--dir" in arguments else ["--dir", str(cluster.layout.root)]
        done = await asyncio.to_thread(holdfast, *arguments, environment=environment)
        print(line, done.stdout, done.stderr, sep="\n")
        assert done.returncode == 0
        return done.stdout

    blocks = read_commands("admin/regions.md", "Trying it on a local cluster")
    add, status, switchover, down, promote, up, rejoin = "".join(blocks).splitlines()
    async with await connect(cluster.write_dsn) as session:
        await session.execute("CREATE TABLE notes AS SELECT 'before' AS text")
        assert "dr is the standby region of main" in await run(add)
        assert "Both regions are healthy" in await run(status)
        refused = await asyncio.to_thread(holdfast, "region", "promote", "--dir", cluster.layout.root / "region")
        assert_refused(refused, "main has a running primary", "holdfast region switchover", status=1)

        await session.execute("INSERT INTO notes VALUES ('last in main')")
        assert "No commit was lost" in await run(switchover)
        assert "dr is already the primary region" in await run(switchover)
        assert await (await session.execute("SELECT count(*) FROM notes")).fetchall() == [(2,)]
    assert await cluster.wait_until_healthy(120)

    await run(down)
    refused = await asyncio.to_thread(holdfast, "region", "promote", "--skip-archive", "--dir", cluster.layout.root)
    assert_refused(refused, "dr does not respond", "--fencing-command", status=1)
    output = await run(promote)
    assert output.index("expected loss") < output.index("fencing command") < output.index("main is the primary region")
    async with await connect(cluster.write_dsn) as session:
        await session.execute("INSERT INTO notes VALUES ('after')")
        assert await (await session.execute("SELECT count(*) FROM notes")).fetchall() == [(3,)]

    await run(up)
    assert "Lost transactions found in its WAL: 0" in await run(rejoin)
    assert "Both regions are healthy" in await run(status)
