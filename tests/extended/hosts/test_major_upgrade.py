"""The manual's in-place upgrade, on hosts whose files are never edited."""

import asyncio
import json
import shlex

import pytest

from holdfast_lab.drill.hosts.cluster import HostCluster
from holdfast_lab.drill.hosts.probes import wait_until
from holdfast_lab.drill.in_place_upgrade import open_old_cluster, run_command
from tests.support.installations import oldest_and_newest, readable
from tests.support.project_files import read_commands

TIMEOUT_S = 240
VERSIONS = oldest_and_newest()
pytestmark = [
    pytest.mark.timeout(1800),
    pytest.mark.skipif(len({found.major for found in VERSIONS}) < 2, reason="needs two major versions"),
]


async def expect_version(cluster: HostCluster, major: int) -> None:
    assert await cluster.wait_until_healthy(TIMEOUT_S), cluster.bed.format_logs(80)
    query = "SELECT text, current_setting('server_version_num')::int / 10000 FROM greetings"
    for node in cluster.nodes:
        assert await cluster.sql(query, node) == [("hello", major)]


async def test_documented_commands_upgrade_hosts_that_can_then_be_reinstalled_and_joined() -> None:
    old, new = map(readable, VERSIONS)
    install, *commands = read_commands("admin/major-upgrade.md", "Upgrading in place")
    async with open_old_cluster(old, new, print) as cluster:
        await cluster.sql("CREATE EXTENSION hstore; CREATE TABLE greetings AS SELECT 'hello' AS text")
        # Debian has no package of a second version. The hosts share /usr/local, which is on the agents' PATH.
        cluster.bed.install_script("apt-get", f"ln -sf {new.bin_dir}/postgres /usr/local/bin")
        for host in cluster.hosts.values():
            host.run(f"mkdir -p /etc/postgresql-common\n{install}")
        await asyncio.to_thread(cluster.hosts["n3"].run, "systemctl restart holdfast-agent")
        await expect_version(cluster, old.major)

        for command in "".join(commands).splitlines():
            done = await cluster.holdfast(*shlex.split(command.replace("18", str(new.major)))[1:])
            print(command, done.stdout + done.stderr, sep="\n")
            assert done.returncode == 0, cluster.bed.format_logs(80)
        await expect_version(cluster, new.major)
        await run_command(cluster, "backup", "verify")
        assert not json.loads(await asyncio.to_thread(cluster.hosts["n1"].run, "n1/install.sh --json"))["changed"]

        async def has_registered() -> bool:
            return "n4" in await cluster.node_records()

        host = await asyncio.to_thread(cluster.add_host, "n4")
        await asyncio.to_thread(host.run, "n4/install.sh")
        assert await wait_until(has_registered, TIMEOUT_S, interval_s=1)
        await run_command(cluster, "node", "add", "n4")
        await cluster.discover()
        await expect_version(cluster, new.major)
        findings = json.loads((await cluster.holdfast("check", "setup", "--json")).stdout)["findings"]
        codes = ("postgresql_programs", "postgresql_versions")
        assert [finding["severity"] for finding in findings if finding["code"] in codes] == 5 * ["passed"]
