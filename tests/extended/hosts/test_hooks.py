"""The hooks of the cluster file on installed hosts, with the manual's settings and commands."""

import asyncio
import re
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack

import pytest
import yaml

from holdfast_lab.drill.hosts.cluster import DATA_DIR, HostCluster, host_cluster
from holdfast_lab.drill.hosts.host import Host
from holdfast_lab.drill.hosts.probes import wait_until
from holdfast_lab.drill.hosts.volumes import VOLUME_DIR, Volume, VolumeKind
from tests.support.project_files import ROOT, read_commands
from tests.support.volumes import build_fill_script, expect_release, private_mounts

pytestmark = [pytest.mark.live, pytest.mark.timeout(900)]

CHECK_LAYOUT, START_SNAPSHOT = read_commands("admin/capture.md", "Volume snapshots")
POSTMASTER = f"$(head -n 1 {DATA_DIR}/postmaster.pid)"
TIMEOUT_S = 120


@pytest.fixture
def mounts() -> Iterator[None]:
    with private_mounts():
        yield


@pytest.fixture
async def cluster(network: None, mounts: None) -> AsyncIterator[HostCluster]:
    hooks = {}
    for page in ("capture", "isolation"):
        text = (ROOT / f"docs/admin/{page}.md").read_text()
        hooks.update(yaml.safe_load(re.findall(r"```yaml\n(.*?)```", text, re.DOTALL)[0])["hooks"])
    volumes = dict.fromkeys(("n1", "n2", "n3"), Volume(VolumeKind.BTRFS, 2048))
    with ExitStack() as stack:
        async with host_cluster(progress=print, declaration={"hooks": hooks}, volumes=volumes, install=False) as made:
            stack.enter_context(expect_release(*(host.path(f"{VOLUME_DIR}.img") for host in made.hosts.values())))
            await made.install()
            yield made
            print(made.bed.format_logs(80))


async def wait_for_success(host: Host, script: str) -> None:
    async def succeeds() -> bool:
        return (await asyncio.to_thread(host.attempt, script)).returncode == 0

    assert await wait_until(succeeds, TIMEOUT_S, interval_s=0.5), script


async def wait_for_event(cluster: HostCluster, kind: str, **detail: object) -> None:
    async def is_recorded() -> bool:
        return any(e.kind == kind and detail.items() <= e.detail.items() for e in await cluster.events())

    assert await wait_until(is_recorded, TIMEOUT_S, interval_s=1), (kind, detail)


async def expect_output(cluster: HostCluster, command: str, text: str) -> None:
    output = (await cluster.holdfast(*command.split()[1:])).stdout
    print(f"$ {command}\n{output}")
    assert text in output


def check_privileges(host: Host) -> None:
    capabilities = host.run(f"grep -E 'Cap(Inh|Prm|Eff|Amb)' /proc/{POSTMASTER}/status").split()[1::2]
    assert [int(value, 16) for value in capabilities] == [0] * 4
    search = "find /etc/holdfast-helper /run/holdfast-helper -writable"
    assert host.run(f"cd /; runuser -u postgres -- {search}") == "/run/holdfast-helper/socket\n"
    assert host.run(f"cd /; runuser -u holdfast-proxy -- {search}") == ""
    assert "n1" in host.run("holdfast status || true")
    assert "sudo -u postgres" in host.attempt("holdfast check setup --config /etc/holdfast/agent.toml").stderr


async def check_hang(cluster: HostCluster, host: Host) -> None:
    # The node cannot rejoin, so that its isolation lasts.
    host.run("nft 'table ip cut { chain cut { type filter hook output priority 0; tcp dport 5432 reject; }; }'")
    host.run(f"kill -STOP {POSTMASTER} $(pgrep -P {POSTMASTER}); cp {DATA_DIR}/global/pg_control .")
    await wait_for_event(cluster, "snapshot.done", ok=True)
    host.run(f"cmp pg_control $(ls -d {DATA_DIR}.snapshots/* | head -n 1)/data/global/pg_control")
    await wait_for_success(host, "nft list table inet holdfast_main_n1 | grep 'dport 5432 reject'")
    await expect_output(cluster, "holdfast status", "nftables")
    assert "holdfast" not in host.run("systemctl stop holdfast-helper; nft list tables")
    host.run("systemctl start holdfast-helper")
    await wait_for_success(host, "nft list table inet holdfast_main_n1")
    host.run("nft delete table ip cut")
    await wait_for_success(host, 'test -z "$(nft list tables)"')
    assert await cluster.wait_until_healthy(TIMEOUT_S)
    await expect_output(cluster, "holdfast incident show --details", "data.snapshots")


async def check_sandbox(cluster: HostCluster, host: Host) -> None:
    of_live_data = f"holdfast restore --snapshot {DATA_DIR} --work-dir {VOLUME_DIR}"
    assert "belongs to postgres" in host.attempt(of_live_data).stderr
    assert "a server is running" in host.attempt(f"runuser -u postgres -- {of_live_data}").stderr
    host.run(f"({START_SNAPSHOT}) > sandbox.log 2>&1 &")
    await wait_for_success(host, "grep -E 'Ctrl-C|Error' sandbox.log")
    output = host.run("cat sandbox.log")
    print(output)
    psql = re.findall(r"psql '.*'", output)[0].replace("dbname=postgres", "dbname=app") + " -qAt"
    assert host.run(f"{psql} -c 'TABLE t' -c 'SHOW archive_mode' -c 'SHOW listen_addresses'") == "1\noff\n\n"
    psql += " -c 'SET default_transaction_read_only = off'"
    subscribe = "CREATE SUBSCRIPTION s CONNECTION 'host=/run/postgresql' PUBLICATION p"
    assert "connections-are-disabled" in host.attempt(f'{psql} -c "{subscribe}"').stderr
    host.run(f"{psql} -c 'DROP TABLE t' -c CHECKPOINT")
    host.run("kill $(pgrep -u postgres -f 'restore --snapshot')")
    await wait_for_success(host, f"! ls -d {VOLUME_DIR}/holdfast-scratch-*")
    assert await cluster.sql("TABLE t", host.name) == [(2,)]


async def check_removal(host: Host) -> None:
    host.run(build_fill_script(VOLUME_DIR, 83))
    await wait_for_success(host, f'test -z "$(ls {DATA_DIR}.snapshots)"')


async def check_crash(cluster: HostCluster) -> None:
    # The cluster needs a primary whose PostgreSQL alone has crashed, so a slow snapshot may be abandoned.
    primary = await cluster.require_serving_primary("crash it")
    killed_ms = await cluster.kill_postgres(primary)
    assert await cluster.wait_until_healthy(TIMEOUT_S)
    await wait_for_success(cluster.hosts[primary], "pg_isready -h /run/postgresql")
    kinds = ("snapshot.done", "postgres.started", "rewind.started")
    first = next(e for e in await cluster.events() if e.kind in kinds and e.time_ms >= killed_ms)
    print(first)
    assert first.kind == "snapshot.done"
    assert first.detail["ok"] or "cluster was waiting" in str(first.detail["outcome"])


async def test_failed_primary_is_isolated_and_preserved(cluster: HostCluster) -> None:
    host = cluster.hosts["n1"]
    check_privileges(host)
    assert "would create" in host.run(CHECK_LAYOUT)
    await cluster.sql("CREATE TABLE t AS SELECT 1 AS n")
    await check_hang(cluster, host)
    await cluster.sql("UPDATE t SET n = 2")
    cloned = await cluster.holdfast("node", "reinit", "n1")
    assert cloned.returncode == 0, cloned.stderr
    assert await cluster.wait_until_healthy(TIMEOUT_S)
    await expect_output(cluster, "holdfast incident capture list", "n1")
    await check_sandbox(cluster, host)
    await check_crash(cluster)
    await check_removal(host)
