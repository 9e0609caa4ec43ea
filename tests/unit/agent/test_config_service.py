"""The cluster-wide configuration of a node, and requests to restart its server, on the simulated clock."""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

import pytest

from holdfast.agent import config_service
from holdfast.agent.config_service import COPY_FILE, ConfigService, build_routes
from holdfast.agent.restart_requests import RestartHandler, build_restart_route
from holdfast.api.service import ServiceRoute
from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.model.cluster_config import ClusterConfig
from holdfast.core.model.errors import ConfigurationError, PostgresError
from tests.support.agent.context import KEYS, FakeAgent, fake, now_s, returning
from tests.support.cli.cluster import build_request
from tests.support.ha.builders import N2, N3, TIMEOUTS, peer
from tests.support.simulated_time import in_simulated_time, running

FIRST = ClusterConfig().revise({"work_mem": "1MB"}, (), "ann", 1000)
SECOND = FIRST.revise({"work_mem": "2MB"}, (), "ann", 2000)
ROUND_S = TIMEOUTS.role_check_interval_ms / 1000


class Node:
    """The surroundings of a `ConfigService`. `reloads` has the version of each reload of the server."""

    def __init__(self, state_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        agent: Any = FakeAgent()
        self.agent = agent
        agent.dcs_cache = fake(config_entry=None, config_changed=asyncio.Event(), connected=True)
        self.copy = state_dir / COPY_FILE
        self.reloads: list[int] = []
        self.rejection: Exception | None = None
        self.files = fake(cluster_config=ClusterConfig(), are_parameters_outdated=bool, list_sized_parameters=list)
        self.files.configure = lambda settings, config: setattr(self.files, "cluster_config", config)
        self.files.preview = lambda settings, config: config
        self.instance = fake(
            state_dir=state_dir,
            settings=self.agent.settings.postgres,
            timeouts=TIMEOUTS,
            configuration=self.files,
            installation=fake(major=17),
            postmaster_pid=1,
            has_accepted_connection=True,
            run_disk_io=returning(lambda name, write: write()),
            apply_config=returning(lambda: self.reloads.append(self.files.cluster_config.version)),
        )
        add_status = returning(lambda instance, status: replace(status, pending_restart=("ssl",)))
        monkeypatch.setattr(config_service, "add_server_status", add_status)
        monkeypatch.setattr(config_service, "check_configuration", returning(lambda *args: self.rejection))
        monkeypatch.setattr(config_service, "read_own_parameters", lambda instance: ())
        monkeypatch.setattr(config_service, "find_overrides", lambda instance: ())
        monkeypatch.setattr(config_service, "find_installation", lambda bin_dir, *args: fake(major=int(bin_dir.name)))
        monkeypatch.setattr(config_service, "write_durably", lambda path, data, owner: path.write_bytes(data))
        monkeypatch.setattr(config_service, "monotonic_ms", lambda: round(now_s() * 1000))
        monkeypatch.setattr(asyncio, "to_thread", returning(lambda function, *args: function(*args)))

    @contextlib.asynccontextmanager
    async def run(self) -> AsyncIterator[ConfigService]:
        service = ConfigService(self.agent, self.instance)
        async with running(service.run()):
            await asyncio.sleep(0.01)
            yield service

    async def store(self, value: bytes) -> None:
        await self.agent.dcs.put(KEYS.config, value)
        self.agent.dcs_cache.config_entry = await self.agent.dcs.get(KEYS.config)
        self.agent.dcs_cache.config_changed.set()
        await asyncio.sleep(0.01)

    async def read_stored(self) -> ClusterConfig | None:
        entry = await self.agent.dcs.get(KEYS.config)
        return entry and ClusterConfig.from_json(entry.value)


@pytest.fixture
def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Node:
    return Node(tmp_path, monkeypatch)


async def send(route: ServiceRoute, body: object = None, **query: str) -> tuple[int, Any]:
    response: Any = await route.handler(build_request(route.method, body, query))
    return response.status, json.loads(response.body)


@in_simulated_time
async def test_change_is_copied_at_once_and_reloaded_once_the_server_serves(node: Node) -> None:
    node.copy.write_text("damaged")
    async with node.run() as service:
        assert (node.reloads, node.agent.retries_first_start) == ([], False)
        node.agent.is_serving = False
        await node.store(FIRST.to_json())
        assert (node.copy.read_bytes(), node.reloads) == (FIRST.to_json(), [])
        assert not (await service.read_status()).is_applied
        node.agent.is_serving = True
        await asyncio.sleep(3 * ROUND_S)
        assert (node.reloads, (await service.read_status()).is_applied) == ([1], True)
        assert service.list_pending_restart() == ("ssl",)
        node.instance.postmaster_pid = 2
        assert service.list_pending_restart() == ()
        await asyncio.sleep(ROUND_S)
        assert service.list_pending_restart() == ("ssl",)


@pytest.mark.parametrize("stored", [None, FIRST])
@in_simulated_time
async def test_newer_copy_replaces_what_the_dcs_has(node: Node, stored: ClusterConfig | None) -> None:
    node.copy.write_bytes(SECOND.to_json())
    node.agent.dcs_cache.connected = False
    if stored is not None:
        await node.store(stored.to_json())
    async with node.run() as service:
        assert (service.config, node.reloads, node.agent.retries_first_start) == (SECOND, [2], True)
        assert await node.read_stored() == stored
        node.agent.dcs_cache.connected = True
        await asyncio.sleep(3 * ROUND_S)
    assert await node.read_stored() == SECOND
    assert node.agent.list_events("config.restored") == [{"version": 2}]


@in_simulated_time
async def test_rejected_version_is_reported_and_tried_again_later(node: Node) -> None:
    async with node.run() as service:
        await node.store(b"damaged")
        assert node.agent.list_codes() == ["config_rejected"]
        node.rejection = ConfigurationError("no library")
        await node.store(FIRST.to_json())
        assert (await service.read_status()).error == "no library"
        node.rejection = None
        await node.store(FIRST.to_json())
        assert (service.config.version, node.copy.exists()) == (0, False)
        await asyncio.sleep(TIMEOUTS.max_retry_delay_ms / 1000 + ROUND_S)
        assert (node.reloads, node.agent.list_codes(), (await service.read_status()).error) == ([1], [], None)


@in_simulated_time
async def test_settings_of_the_node_are_used_only_after_their_check(node: Node) -> None:
    original = node.instance.settings
    minor, major = (original.model_copy(update={"bin_dir": Path(name)}) for name in ("/new/17", "/new/18"))
    async with node.run() as service:
        await service.reconfigure(minor, dry_run=True)
        with pytest.raises(ConfigurationError, match="pg_upgrade"):
            await service.reconfigure(major)
        node.rejection = PostgresError("invalid")
        await service.reconfigure(original)
        with pytest.raises(PostgresError):
            await service.reconfigure(minor)
        await asyncio.sleep(ROUND_S)
        assert (node.instance.settings, node.reloads) == (original, [])
        node.rejection = None
        await service.reconfigure(minor)
        await asyncio.sleep(0.01)
        assert (node.instance.settings, node.reloads) == (minor, [0])


@in_simulated_time
async def test_routes_report_and_check_the_configuration(node: Node) -> None:
    async with node.run() as service:
        routes = build_routes(service)
        status, check = routes[:2]
        assert all(route.needs_cluster_token for route in routes)
        assert (await send(status))[1]["pending_restart"] == ["ssl"]
        assert not (await send(status, brief=""))[1].get("pending_restart")
        assert [(await send(check, body))[0] for body in (FIRST.to_json(), b"{")] == [200, 400]
        node.rejection = PostgresError("invalid")
        assert await send(check, FIRST.to_json()) == (503, {"ok": False, "message": "invalid", "code": ""})
    assert [(await send(route))[0] for route in build_routes(None)] == [400] * len(routes)


def pause(agent: FakeAgent) -> None:
    agent.policy = DEFAULT_POLICY.with_changes({"paused": True})


def promote(agent: FakeAgent) -> None:
    agent.state = replace(agent.state, committed=replace(agent.state.committed, leader=N2))


def stop_other_standby(agent: FakeAgent) -> None:
    agent.changes["peers"] = {"n3": replace(peer(N3, streaming=False), last_poll_succeeded=True)}


@pytest.mark.parametrize(
    ("before", "during", "status"),
    [
        (repr, repr, 200),
        (stop_other_standby, repr, 200),
        (repr, stop_other_standby, 409),
        (pause, repr, 409),
        (repr, pause, 409),
        (promote, repr, 409),
        (repr, promote, 409),
    ],
)
@in_simulated_time
async def test_standby_is_restarted_unless_the_cluster_changes_during_its_drain(
    before: Callable[[FakeAgent], object], during: Callable[[FakeAgent], object], status: int
) -> None:
    agent = FakeAgent(N2)
    agent.changes["peers"] = {"n3": replace(peer(N3), last_poll_succeeded=True)}
    cast(Any, agent).control = fake(create_drain=lambda o, options: None)
    cast(Any, agent).dcs_cache = fake(nodes={})
    instance = fake(postmaster_pid=7, restart_pid=None, timeouts=TIMEOUTS)
    handler = RestartHandler(cast(Any, agent), instance, returning(list))
    route = build_restart_route(handler)
    assert [(await send(route, body))[0] for body in (b"{", {"role": "witness"}, {"dry_run": True})] == [400, 400, 200]
    before(agent)
    request = asyncio.create_task(send(route, {"role": "standby"}))
    await asyncio.sleep(TIMEOUTS.switchover_drain_timeout_ms / 1000 - 0.001)
    assert handler.is_draining() is not request.done()
    during(agent)
    assert (await request)[0] == status
    assert (instance.restart_pid, handler.is_draining()) == ((7, True) if status == 200 else (None, False))


@pytest.mark.parametrize("is_published", [True, False])
@in_simulated_time
async def test_proxies_have_the_drain_timeout_after_the_dcs_shows_that_a_standby_serves_no_reads(
    is_published: bool,
) -> None:
    agent = FakeAgent(N2)
    agent.changes["peers"] = {"n3": replace(peer(N3), last_poll_succeeded=True)}
    records = {"n2": fake(is_serving=True)}
    cast(Any, agent).control = fake(create_drain=lambda o, options: None)
    cast(Any, agent).dcs_cache = fake(nodes=records)
    instance = fake(postmaster_pid=7, restart_pid=None, timeouts=TIMEOUTS)
    request = asyncio.create_task(RestartHandler(cast(Any, agent), instance, returning(list)).request("standby"))
    drain_s = TIMEOUTS.switchover_drain_timeout_ms / 1000
    await asyncio.sleep(2 * drain_s)
    assert instance.restart_pid is None
    records["n2"] = fake(is_serving=not is_published)
    published_s = now_s()
    assert await request == (True, "the standby restarts")
    assert now_s() - published_s >= drain_s
    assert (now_s() - published_s < 2 * drain_s) is is_published
