"""The subgroups of the agent's unit, under systemd and the machine's version of control groups."""

import asyncio
import json
import signal
from pathlib import Path

import pytest

from holdfast.postgres.process import read_child_titles
from holdfast.system.cgroups import list_groups
from holdfast_lab.drill.hosts.cluster import host_cluster
from holdfast_lab.drill.hosts.probes import wait_until
from holdfast_lab.sandbox.processes import ProcessHandle

pytestmark = [pytest.mark.live, pytest.mark.timeout(600)]


def find_group(process: ProcessHandle | None) -> Path:
    assert process is not None
    return Path(list_groups(process.pid, "cpu")[0])


def read_weight(group: Path) -> int:
    return int(next(path for path in (group / "cpu.weight", group / "cpu.shares") if path.exists()).read_text())


async def test_server_keeps_running_in_its_subgroup_after_a_crash_of_the_agent() -> None:
    async with host_cluster(progress=print, with_cpu_groups=True) as cluster:
        postmaster = cluster.postmaster("n1")
        first_agent = cluster.agent("n1")
        assert postmaster is not None
        assert first_agent is not None

        def check_groups() -> None:
            agent = find_group(cluster.agent("n1"))
            server = find_group(postmaster)
            assert (agent.name, server.name) == ("agent", "postgresql")
            assert read_weight(agent) > read_weight(server) > read_weight(server.with_name("background"))
            (checkpointer,) = (
                pid for pid, title in read_child_titles(postmaster.pid).items() if "checkpointer" in title
            )
            assert list_groups(checkpointer, "cpu")[0] == str(server)
            for service in (cluster.dcs_member("n1"), cluster.proxy("n1")):
                assert read_weight(find_group(service)) > read_weight(server.parent)

        async def is_adopted() -> bool:
            return await cluster.find_serving_primary() == "n1"

        await asyncio.to_thread(cluster.hosts["n1"].run, "systemctl daemon-reload")
        check_groups()
        first_agent.send_signal(signal.SIGKILL)
        assert await asyncio.to_thread(first_agent.wait, 60)
        assert await wait_until(is_adopted, 120, interval_s=0.5)
        assert postmaster.is_alive()
        check_groups()

        (find_group(cluster.agent("n1")) / "cgroup.procs").write_text(str(postmaster.pid))
        done = await asyncio.to_thread(cluster.hosts["n1"].attempt, "holdfast check setup --json")
        findings = [
            finding for finding in json.loads(done.stdout)["findings"] if finding["code"] == "reserved_capacity"
        ]
        severities = {finding["subject"]: finding["severity"] for finding in findings}
        assert severities == {"n1": "warning", "n2": "passed", "n3": "passed"}
