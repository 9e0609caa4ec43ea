"""The test bed itself: it runs what `holdfast init` writes, with either service manager, and leaves nothing behind."""

import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from holdfast_lab.drill.hosts.bed import MANAGER_VARIABLE
from holdfast_lab.drill.hosts.cleanup import find_processes_under, list_cgroups
from holdfast_lab.drill.hosts.cluster import HostCluster

pytestmark = pytest.mark.live

OWNER = """
import signal
from holdfast_lab.drill.hosts.bed import open_bed
from holdfast_lab.drill.hosts.namespaces import private_network
with private_network(), open_bed(lambda line: None) as bed:
    bed.add_host("n1", "10.77.1.1").freeze()
    print(bed.root, flush=True)
    signal.pause()
"""


@pytest.fixture(autouse=True, params=["systemd", "substitute"])
def manager(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    if request.param == "systemd" and shutil.which("systemd-nspawn") is None:
        pytest.skip("systemd-nspawn is not installed")
    monkeypatch.setenv(MANAGER_VARIABLE, request.param)


async def test_services_return_after_a_reboot_and_after_a_crash(cluster: HostCluster) -> None:
    host = cluster.hosts["n3"]
    boot_id = host.run("cat /proc/sys/kernel/random/boot_id")
    host.shut_down()
    assert not host.path("/var/lib/holdfast/data/postmaster.pid").exists()
    host.power_on()
    assert host.run("cat /proc/sys/kernel/random/boot_id") != boot_id
    assert await cluster.wait_until_healthy(120)

    agent = cluster.agent("n3")
    postmaster = cluster.postmaster("n3")
    assert agent is not None
    assert postmaster is not None
    agent.send_signal(signal.SIGKILL)
    assert await cluster.wait_until_healthy(120)
    assert cluster.agent("n3") not in (None, agent)
    assert cluster.postmaster("n3") == postmaster
    assert await cluster.sql("SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()") == [(True,)]
    assert await cluster.find_dcs_leader() in cluster.nodes
    assert "n3" in (await cluster.holdfast("status")).stdout


def test_killed_owner_leaves_nothing_and_does_not_affect_another_bed() -> None:
    owners = [subprocess.Popen([sys.executable, "-c", OWNER], stdout=subprocess.PIPE, text=True) for _ in range(2)]
    try:
        roots = [Path(owner.stdout.readline().strip()) for owner in owners if owner.stdout is not None]
        for owner, root in zip(owners, roots, strict=True):
            assert root.is_absolute()
            processes = find_processes_under(root)
            assert len(processes) >= 2
            owner.kill()
            owner.communicate()  # the process that cleans up has the same output
            assert [process for process in processes if process.is_alive()] == []
            assert [path for path in (root, *list_cgroups(root)) if path.exists()] == []
    finally:
        for owner in owners:
            owner.kill()
