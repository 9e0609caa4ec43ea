"""The relay's copy of the primary region's configuration."""

import asyncio
from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from holdfast.core.model.cluster_config import ClusterConfig, NodeConfigStatus
from holdfast.features.region import config_copier
from holdfast.system import pacing
from tests.support.ha.builders import N1, N2, TIMEOUTS, observation
from tests.support.procedures.cluster import ModelCluster, disconnect
from tests.support.procedures.interruption import simulated
from tests.support.simulated_time import running
from tests.unit.ha.test_region import DR, relay

LOCAL = ClusterConfig().revise({"work_mem": "1MB"}, (), "bob", 1)
REMOTE = ClusterConfig().revise({"work_mem": "8MB"}, ["local all all peer"], "alice", 1)


class Relay:
    """The relay's agent, with a stored `LOCAL`. A round takes a second."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, remote: ClusterConfig) -> None:
        self.home = ModelCluster(size=1)
        self.home.routes["GET /config?brief=1"] = lambda node, body: NodeConfigStatus(remote)
        self.own = ModelCluster(DR.cluster, 1)
        self.own.dcs.store(self.own.keys.config, LOCAL.to_json())
        self.agent = Mock(dcs=self.own.dcs, observation=relay(), settings=Mock(timeouts=TIMEOUTS))
        self.agent.find_remote_primary.return_value = SimpleNamespace(api_url=self.home.url("n1"))
        monkeypatch.setattr(pacing, "pause", lambda interval_ms: asyncio.sleep(1))
        monkeypatch.setattr(config_copier, "create_session", lambda *_: nullcontext())
        monkeypatch.setattr(config_copier, "AgentClient", lambda _, url, headers: self.home.client.client_for(url))

    async def run(self, rounds: int) -> list[str]:
        """Return the codes of the findings after the last round."""
        self.agent.dcs_cache.config_entry = await self.own.dcs.get(self.own.keys.config)
        instance = Mock(configuration=Mock(cluster_config=LOCAL))
        async with running(config_copier.RegionConfigCopier(self.agent, instance, Mock()).run()):
            await asyncio.sleep(rounds + 0.5)
        return [finding.code for finding in self.agent.findings.replace.call_args.args[1]]


@pytest.mark.parametrize("is_key_lost", [False, True])
@simulated
async def test_difference_becomes_the_next_local_version(monkeypatch: pytest.MonkeyPatch, is_key_lost: bool) -> None:
    node = Relay(monkeypatch, REMOTE)
    if is_key_lost:
        node.own.dcs.store(node.own.keys.config, None)
    await node.run(1)
    await node.run(1)
    config = node.own.config
    assert (config.parameters, config.hba, config.version) == (REMOTE.parameters, REMOTE.hba, 2)
    assert config.history[-1].author.startswith("alice")


@pytest.mark.parametrize(
    ("remote", "changes"),
    [
        (ClusterConfig(), {}),
        (REMOTE, {"observation": None}),
        (REMOTE, {"observation": observation(N1)}),
        (REMOTE, {"observation": observation(N2, cluster_state=None)}),
        (REMOTE, {"find_remote_primary": lambda: None}),
    ],
)
@simulated
async def test_only_the_relay_copies_and_only_a_known_version(
    monkeypatch: pytest.MonkeyPatch, remote: ClusterConfig, changes: dict[str, Any]
) -> None:
    node = Relay(monkeypatch, remote)
    node.agent.configure_mock(**changes)
    assert (await node.run(1), node.own.config) == ([], LOCAL)


@pytest.mark.parametrize(
    ("rounds", "codes"), [(9, []), (10, ["config_not_copied"]), (11, []), (20, []), (21, ["config_not_copied"])]
)
@simulated
async def test_ten_consecutive_failures_are_reported(
    monkeypatch: pytest.MonkeyPatch, rounds: int, codes: list[str]
) -> None:
    node = Relay(monkeypatch, REMOTE)
    routes = node.home.nodes["n1"].routes
    for start_s in (0, 11.5):
        node.home.later(start_s, routes.update, {"GET /config?brief=1": disconnect})
    node.home.later(10.5, routes.clear)
    assert await node.run(rounds) == codes
