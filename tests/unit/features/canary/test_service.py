"""The agent's rollback of a change, with a server that only records what it is told."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from holdfast.core.model.cluster_config import ClusterConfig, NodeConfigStatus
from holdfast.core.model.errors import HoldfastError, PostgresError
from holdfast.features.canary import service
from holdfast.features.canary.service import AgentControls, TrialService
from holdfast.features.canary.timeouts import CanaryTimeouts
from holdfast.features.canary.types import TrialRequest, TrialStatus
from holdfast.postgres.installation import Installation
from holdfast_lab.memory_dcs import MemoryDcs

CHANGE = {"shared_buffers": "1GB"}
NEW, PREVIOUS = Installation(Path("/new"), (18, 2), "setting"), Installation(Path("/previous"), (18, 1), "setting")


class Node:
    """A standby. ``loaded`` is the change that its server has, and ``configured`` the one that it would get."""

    def __init__(self, state_dir: Path) -> None:
        self.loaded: object = None
        self.configured: object = None
        self.instance = Mock(state_dir=state_dir, postmaster_pid=1, restart_pid=None, installation=NEW, node="n2")
        self.instance.configuration.cluster_config = ClusterConfig()
        self.instance.configuration.set_trial_parameters = lambda values: setattr(self, "configured", values)
        self.instance.apply_config = AsyncMock(side_effect=lambda: setattr(self, "loaded", self.configured))
        self.instance.run_disk_io = AsyncMock(side_effect=lambda purpose, function: function())
        self.agent = Mock(dcs=MemoryDcs("main"), epoch=1)
        self.read_status, self.set_policy = AsyncMock(), AsyncMock(return_value=(True, ""))
        self.start_agent()

    def start_agent(self) -> None:
        self.configured = None
        controls = AgentControls(AsyncMock(), self.read_status, self.restart, self.set_policy)
        self.service = TrialService(self.agent, self.instance, controls)

    async def send(self, action: Any, **fields: Any) -> TrialStatus:
        return await self.service.handle(TrialRequest("id", action, **fields))

    async def start(self) -> None:
        self.binaries = await self.service.prepare_start(standby=True)
        self.instance.postmaster_pid += 1
        self.loaded = self.configured

    async def restart(self) -> tuple[bool, str]:
        self.instance.restart_pid = self.instance.postmaster_pid
        await self.start()
        return True, ""

    async def run_until(self, condition: Callable[[], object]) -> None:
        task = asyncio.create_task(self.service.run())
        while not (condition() or task.done()):  # noqa: ASYNC110
            await asyncio.sleep(0.001)
        task.cancel()

    async def finish_rollback(self) -> TrialStatus:
        await self.run_until(lambda: self.service._status.state == "ended")
        return await self.send("renew")


@pytest.fixture
async def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Node:
    monkeypatch.setattr(CanaryTimeouts, "poll_interval_ms", 1)
    monkeypatch.setattr(service, "inspect_bin_dir", lambda path, source: PREVIOUS)
    return Node(tmp_path)


async def test_change_is_reloaded_away_before_promotion(node: Node) -> None:
    await node.send("begin", parameters=CHANGE)
    assert node.loaded == CHANGE
    assert await node.service.prepare_promotion()
    assert node.loaded is None
    assert (await node.send("keep")).reason == "the node was promoted"


@pytest.mark.parametrize("restarts_agent", [False, True])
async def test_server_started_with_change_is_restarted_before_promotion(node: Node, restarts_agent: bool) -> None:
    await node.send("begin", parameters=CHANGE)
    await node.restart()
    assert node.loaded == CHANGE
    if restarts_agent:
        node.start_agent()
    assert not await node.service.prepare_promotion()
    assert node.instance.restart_pid == node.instance.postmaster_pid
    await node.start()
    assert await node.service.prepare_promotion()
    assert node.loaded is None


async def test_change_is_not_applied_once_promotion_has_begun(node: Node) -> None:
    node.agent.serves_reads.return_value = False
    assert (await node.send("begin", parameters=CHANGE)).state != "active"
    assert node.configured is None


async def test_crash_ends_trial(node: Node) -> None:
    await node.send("begin", parameters=CHANGE)
    await node.restart()
    await node.start()
    assert node.loaded is None
    assert (await node.finish_rollback()).has_crashed


async def test_trial_that_is_not_renewed_is_rolled_back(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(CanaryTimeouts, "trial_timeout_ms", 0)
    await node.send("begin", parameters=CHANGE)
    await node.restart()
    assert (await node.finish_rollback()).reason == "the command has stopped"
    assert (node.loaded, node.instance.postmaster_pid) == (None, 3)
    assert not list(node.instance.state_dir.iterdir())


@pytest.mark.parametrize("previous", ["/previous", None])
async def test_rollback_uses_previous_binaries_or_excludes_node(node: Node, previous: str | None) -> None:
    node.read_status.return_value = NodeConfigStatus(ClusterConfig(), previous_bin_dir=previous)
    await node.send("begin", includes_binaries=True)
    await node.restart()
    await node.send("roll_back")
    status = await node.finish_rollback()
    expected = (PREVIOUS, False, 0) if previous else (NEW, True, 1)
    assert (node.binaries, status.is_excluded, node.set_policy.await_count) == expected


async def test_kept_change_needs_no_restart_and_only_its_own_command_decides(node: Node) -> None:
    await node.send("begin", parameters=CHANGE)
    await node.restart()
    with pytest.raises(HoldfastError, match="earlier canary"):
        await node.service.handle(TrialRequest("another", "begin"))
    assert (await node.service.handle(TrialRequest("another", "roll_back"))).state == "ended"
    assert await node.send("renew") == TrialStatus("active")
    assert await node.send("keep", text="no harm") == await node.send("roll_back") == TrialStatus("ended", "no harm")
    assert await node.service.prepare_promotion()
    assert (node.configured, node.instance.postmaster_pid) == (None, 2)
    assert [call.args[0] for call in node.agent.event_log.record.call_args_list] == ["canary.started", "canary.kept"]


async def test_stop_during_a_failover_is_no_crash(node: Node) -> None:
    await node.send("begin", parameters=CHANGE)
    node.agent.epoch = 2
    await node.start()
    assert not (await node.finish_rollback()).has_crashed


async def test_rollback_waits_for_the_server_and_repeats_a_failed_reload(node: Node) -> None:
    await node.send("begin", parameters=CHANGE)
    node.instance.apply_config = AsyncMock(side_effect=[PostgresError("no response"), OSError("no space"), None])
    node.instance.has_accepted_connection = False
    await node.send("roll_back")
    await node.service._roll_back()
    node.instance.has_accepted_connection = True
    assert (await node.finish_rollback()).state == "ended"
    assert node.instance.apply_config.await_count == 3


async def test_node_is_excluded_if_the_previous_binaries_vanish(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    node.read_status.return_value = NodeConfigStatus(ClusterConfig(), previous_bin_dir="/previous")
    await node.send("begin", includes_binaries=True)
    await node.restart()
    monkeypatch.setattr(service, "inspect_bin_dir", lambda path, source: "it does not exist")
    await node.send("roll_back")
    assert (await node.finish_rollback()).is_excluded
    node.set_policy.assert_awaited_once_with({"nodes": {"n2": {"readable": False}}})


@pytest.mark.parametrize(
    ("body", "error", "status"),
    [
        (b"{}", None, 400),
        (TrialRequest("id", "begin").to_json(), None, 200),
        (TrialRequest("id", "begin").to_json(), OSError("no space"), 503),
        (TrialRequest("id", "begin").to_json(), PostgresError("no response"), 503),
    ],
)
async def test_route_answers_an_error_with_its_status(node: Node, body: bytes, error: Any, status: int) -> None:
    node.instance.apply_config.side_effect = error
    response = await service.build_route(node.service).handler(Mock(read=AsyncMock(return_value=body)))
    assert response.status == status
