"""The output that an operator sees during an installation and after the first switchover."""

import asyncio
import re

import pytest

from holdfast_lab.drill.hosts.cluster import HostCluster, host_cluster

pytestmark = [pytest.mark.live, pytest.mark.timeout(600)]


async def read_status_until(cluster: HostCluster, text: str) -> list[str]:
    pages: list[str] = []
    while not pages or text not in pages[-1]:
        done = await cluster.holdfast("status", environment={"COLUMNS": "80"})
        print(done.stdout or done.stderr)
        assert (done.returncode == 0) == ("health      ok" in done.stdout)
        pages.append(done.stdout)
    return pages


async def test_installation_and_switchover_raise_no_alarm() -> None:
    async with host_cluster(progress=print, install=False) as cluster:
        await asyncio.to_thread(cluster.hosts["n1"].run, "n1/install.sh --bootstrap")
        await asyncio.to_thread(cluster.hosts["n2"].run, "n2/install.sh")
        pages = await read_status_until(cluster, "2 of 3 nodes are ready")
        await asyncio.to_thread(cluster.hosts["n3"].run, "n3/install.sh")
        pages += await read_status_until(cluster, "health      ok")
        await cluster.discover()
        assert (await cluster.holdfast("switchover")).returncode == 0
        assert await cluster.wait_until_healthy(120)
        pages += await read_status_until(cluster, "health      ok")
        pages.append((await cluster.holdfast("incident", "show", "--details", environment={"COLUMNS": "80"})).stdout)
        print(pages[-1])
    text = "".join(pages)
    assert "Switchover from n1" in text
    assert not re.findall(r"(?:ALARM|UNKNOWN|BLOCKED|Probable causes|not done).*", text)
    assert not [line for line in text.splitlines() if len(line) > 80 and not re.search(r"postgresql\S*://", line)]
