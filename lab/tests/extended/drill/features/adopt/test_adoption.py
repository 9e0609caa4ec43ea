"""The adoption drills, which hold the scenario and its checks, and the cases that they do not cover."""

import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from holdfast.api.client import ClusterClient
from holdfast.core.config.settings import NodeSettings, parse_client_settings, parse_settings
from holdfast.features.adopt.adopt import plan_adoption
from holdfast.features.adopt.queries import open_server
from holdfast.postgres.installation import ENVIRONMENT_VARIABLE
from holdfast.system.commands import LAUNCHER_SAFE_PATH
from holdfast_lab.drill.adoption.hosts import NODES, Hosts, open_hosts
from holdfast_lab.drill.adoption.scenario import ADOPTION_DRILLS, run_adoption_drill
from holdfast_lab.drill.adoption.sources import HandBuiltCluster
from tests.support.installations import any_bin_dir

pytestmark = [pytest.mark.live, pytest.mark.timeout(600)]
DEBIAN_BIN_DIRS = sorted(path.parent for path in Path("/usr/lib/postgresql").glob("1[4-9]/bin/initdb"))


@pytest.fixture(autouse=True)
def _newest_postgres(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(ENVIRONMENT_VARIABLE, str(any_bin_dir()))


@pytest.mark.parametrize("name", ADOPTION_DRILLS)
async def test_adoption_failover_and_release_lose_no_write(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONSAFEPATH", LAUNCHER_SAFE_PATH)
    result = await run_adoption_drill(ADOPTION_DRILLS[name], print)
    assert result.problems == []
    assert result.acknowledged > 0


class DebianCluster(HandBuiltCluster):
    """The hand-built cluster, but created, started and stopped by postgresql-common."""

    async def _run(self, node: str, program: str, *arguments: object) -> None:
        root = f"PG_CLUSTER_CONF_ROOT={self.hosts.root / node / 'etc'}"
        command = ("env", root, program, self.hosts.installation.major, "main", *arguments)
        await self.hosts.run_program("debian.log", command, as_server=True)

    async def _create(self, node: str, data_dir: Path) -> None:
        home = self.hosts.root / node
        self.hosts.write(home / "etc" / "README", "")
        options = ("-d", data_dir, "-p", self.hosts.ports[node], "-s", home, "-l", home / "server.log")
        # Debian's own values of these two are in a directory that all tests would share.
        settings = (
            "-o",
            f"external_pid_file={home}/pid",
            "--createclusterconf=/dev/null",
            "-o",
            "add_include_dir=conf.d",
        )
        await self._run(node, "pg_createcluster", *options, *settings, "--", *self.initdb_options)
        self.write_site_files(node, home / "etc" / str(self.hosts.installation.major) / "main")

    async def create_primary(self, node: str) -> None:
        await self._create(node, self.hosts.get_data_dir(node))
        await self.start_server(node)

    async def configure(self, node: str) -> None:
        data_dir = self.hosts.get_data_dir(node)
        backup = data_dir.rename(data_dir.with_name("backup"))
        await self._create(node, data_dir)
        shutil.rmtree(data_dir)
        backup.rename(data_dir)

    async def start_server(self, node: str, *options: str) -> None:
        await self._run(node, "pg_ctlcluster", "--skip-systemctl-redirect", "start")

    async def stop_server(self, node: str) -> None:
        await self._run(node, "pg_ctlcluster", "--skip-systemctl-redirect", "stop")


@pytest.mark.skipif(not (DEBIAN_BIN_DIRS and shutil.which("pg_createcluster")), reason="needs postgresql-common")
async def test_debian_cluster_is_adopted_and_returned_to_its_tools(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(ENVIRONMENT_VARIABLE, str(DEBIAN_BIN_DIRS[-1]))
    result = await run_adoption_drill(replace(ADOPTION_DRILLS["adopt"], source=DebianCluster), print)
    assert result.problems == []


async def adopt_with_interruptions(hosts: Hosts, node: str) -> None:
    """Plan again and again, and stop after each step of the first plan in turn."""
    path = hosts.get_agent_file(node)
    cluster = ClusterClient(parse_client_settings(path.read_text(), path))
    done: set[str] = set()
    try:
        while not (hosts.root / node / "state").exists():
            settings = parse_settings(path.read_text(), NodeSettings, str(path))
            async with open_server(settings) as server:
                plan = await plan_adoption(settings, path, server, cluster.dcs())
                assert plan.refusals == []
                for step in plan.steps:
                    await step.apply()
                    if step.description not in done:
                        done.add(step.description)
                        break
    finally:
        await cluster.close()


async def test_interrupted_adoption_continues_and_unrelated_server_is_left_alone() -> None:
    primary, standby, unrelated = NODES
    async with open_hosts() as hosts:
        source = HandBuiltCluster(hosts)
        await source.create_primary(primary)
        await source.create_standby(standby, primary)
        await source.create_primary(unrelated)
        await hosts.fetch(standby, "ALTER SYSTEM SET max_standby_streaming_delay = '1min'")
        for node in (primary, standby):
            await adopt_with_interruptions(hosts, node)
            agent = await hosts.start_command(node, "run", "agent")
            assert b"the adoption is not complete" in (await agent.communicate())[1]
        for node in (primary, standby):
            for name, value in source.settings.items():
                assert await hosts.fetch(node, f"SHOW {name}") == [value]
        assert await hosts.fetch(standby, "SHOW max_standby_streaming_delay") == ["1min"]
        slots = await hosts.fetch(
            primary, "SELECT slot_name FROM pg_replication_slots WHERE active OR slot_name = 'standby'"
        )
        assert slots == ["holdfast_pg_2"]

        pid, before = hosts.read_postmaster_pid(unrelated), hosts.get_agent_file(unrelated).read_text()
        (refusal,) = (await hosts.run_command(unrelated, "adopt", may_refuse=True))["refusals"]
        assert "unrelated to that of pg-1" in refusal
        agent = await hosts.start_command(unrelated, "run", "agent")
        assert b"that Holdfast does not manage" in (await agent.communicate())[1]
        assert (hosts.read_postmaster_pid(unrelated), hosts.get_agent_file(unrelated).read_text()) == (pid, before)
        assert not (hosts.get_data_dir(unrelated) / "holdfast.conf").exists()
        (refusal,) = (await hosts.run_command(primary, "adopt", may_refuse=True))["refusals"]
        assert "pg-3 is not adopted" in refusal
