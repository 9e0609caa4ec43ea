"""The client's view of a modelled cluster, and the requests that any agent can answer."""

import asyncio
import socket
from collections.abc import Callable
from typing import Any
from unittest.mock import Mock

import pytest

from holdfast.api import client, requests
from holdfast.api.agent_client import AgentReply, AgentTimeoutError, AgentUnavailableError
from holdfast.api.events import read_events
from holdfast.api.requests import build_requester_headers, record_audit_event, send_request
from holdfast.core.model.cluster_state import NodeState, Quorum
from holdfast.core.model.errors import ConfigurationError, DcsUnavailableError, HoldfastError, PostgresError
from holdfast.core.model.event import Event
from holdfast.core.model.node_report import NodeReport, ReplicaReport
from holdfast.core.model.requester import ORIGIN_HEADER, USER_HEADER
from holdfast.core.model.server_view import ServerStatus
from holdfast_lab.memory_dcs import DcsFault
from tests.support.procedures.cluster import STALL_S, Body, ModelCluster, ModelNode, Route, both, disconnect, refuse
from tests.support.procedures.interruption import lasting, refused, simulated

Change = Callable[[ModelCluster], object]


def keep_n3_out(cluster: ModelCluster) -> None:
    cluster.state = cluster.state.with_quorum(Quorum(frozenset({cluster.nodes["n2"].member}), 1))


def see_n3_catch_up(cluster: ModelCluster) -> None:
    states = {"n2": "streaming", "n3": "catchup"}
    replicas = tuple(ReplicaReport(cluster.nodes[name].member, state, None) for name, state in states.items())
    cluster.nodes["n1"].report["replicas"] = replicas


async def time_out(node: ModelNode, body: Body) -> None:
    await asyncio.sleep(25)
    raise AgentTimeoutError("timed out")


@pytest.mark.parametrize(
    ("size", "change", "is_healthy"),
    [
        (3, lambda c: None, True),
        (3, lambda c: c.add_host("n9"), True),
        (3, ModelCluster.lose_state, False),
        (3, ModelCluster.begin_failover, False),
        (3, lambda c: c.dcs.set_fault(DcsFault.REFUSED), False),
        (3, keep_n3_out, False),
        (3, see_n3_catch_up, False),
        (3, both(lambda c: c.set_policy(durability="degrading"), lambda c: c.set_num_sync(0)), False),
        (3, both(lambda c: c.set_policy(durability="asynchronous"), lambda c: c.set_num_sync(0)), True),
        (3, lambda c: setattr(c.nodes["n1"], "is_agent_up", False), False),
        (3, lambda c: setattr(c.nodes["n3"], "is_agent_up", False), False),
        (3, lambda c: c.nodes["n3"].report.update(status=ServerStatus.UNRESPONSIVE), False),
        (3, lambda c: c.nodes["n3"].report.update(streaming=False), False),
        (3, lambda c: c.nodes["n3"].report.update(is_wal_verified=False), False),
        (3, lambda c: c.nodes["n3"].report.update(isolation_reason="cut off"), False),
        (3, lambda c: c.dcs.store(c.keys.node("n3"), None), False),
        (3, lambda c: c.change_record("n3", state=NodeState.PRIMARY), False),
        (3, lambda c: c.change_record("n1", state=NodeState.STANDBY), False),
        (5, lambda c: None, False),
        (5, lambda c: c.set_num_sync(2), True),
        (1, lambda c: None, True),
        (1, lambda c: setattr(c.nodes["n1"], "is_running", False), False),
        (3, ModelCluster.make_standby_region, True),
        (3, both(lambda c: c.make_standby_region(), lambda c: c.change_record("n3", epoch=0)), False),
        (3, both(lambda c: c.make_standby_region(), lambda c: c.nodes["n3"].report.update(streaming=False)), False),
        (3, both(lambda c: c.make_standby_region(), lambda c: setattr(c.nodes["n3"], "is_agent_up", False)), False),
    ],
)
@simulated
async def test_cluster_is_healthy_only_if_every_node_takes_part(size: int, change: Change, is_healthy: bool) -> None:
    cluster = ModelCluster(size=size, witnesses=int(size == 3))
    change(cluster)
    with lasting(0 if is_healthy else 0.1, 0.06):
        assert await cluster.client.wait_until_healthy(0.1) is is_healthy


def stop(cluster: ModelCluster, goal_state: str = "stop") -> None:
    for node in cluster.nodes.values():
        node.is_running = False
    cluster.nodes["n3"].report["goal_state"] = goal_state


@pytest.mark.parametrize(
    ("change", "primary", "has_started"),
    [
        (lambda c: None, "n1", True),
        (stop, None, False),
        (ModelCluster.begin_failover, None, False),
        (ModelCluster.lose_state, None, False),
        (lambda c: setattr(c.nodes["n1"], "is_agent_up", False), None, False),
        (lambda c: c.dcs.set_fault(DcsFault.REFUSED), None, False),
        (ModelCluster.make_standby_region, None, True),
        (both(lambda c: c.make_standby_region(), stop), None, False),
        (both(lambda c: c.make_standby_region(), lambda c: c.hosts.clear()), None, False),
        (both(lambda c: c.make_standby_region(), lambda c: stop(c, "region_fenced")), None, True),
    ],
)
@simulated
async def test_primary_serves_only_if_its_agent_confirms_it(change: Change, primary: Any, has_started: bool) -> None:
    cluster = ModelCluster()
    change(cluster)
    assert (await cluster.client.find_serving_primary(), await cluster.client.has_started()) == (primary, has_started)


@simulated
async def test_absent_primary_is_told_from_an_unknown_one() -> None:
    cluster = ModelCluster()
    stop(cluster)
    with refused("back up", "no primary"):
        await cluster.client.require_serving_primary("back up")
    with lasting(STALL_S), refused("timed out"):
        await cluster.client.wait_until_serving(cluster.show)
    cluster.routes["GET /primary"] = time_out
    with lasting(75), refused("back up", "unknown", error=AgentUnavailableError):
        await cluster.client.require_serving_primary("back up")
    cluster.dcs.store(cluster.keys.cluster_state, b"damaged")
    await cluster.client.require_primary_region("back up")


@pytest.mark.parametrize(
    ("routes", "expected"),
    [
        ((disconnect, time_out, refuse("done", 200)), "done"),
        ((refuse("", 503), refuse("done", 200), refuse("too late")), "done"),
        ((refuse("", 503), refuse("it is paused"), refuse("too late", 200)), ("it is paused",)),
        ((refuse("", 503), time_out, disconnect), ("to n2 timed out", "may have taken effect")),
        ((refuse("", 503), disconnect, refuse("", 503)), ("not applied", "n1, n3")),
        ((disconnect, disconnect, disconnect), ("no agent",)),
    ],
)
@simulated
async def test_request_goes_to_the_first_agent_that_is_ready(routes: tuple[Route, ...], expected: Any) -> None:
    cluster = ModelCluster()
    for node, route in zip(cluster.nodes.values(), routes, strict=True):
        node.routes["POST /pause"] = route
    if isinstance(expected, str):
        assert await send_request(cluster.client, "/pause", {}) == expected
        return
    with refused(*expected):
        await send_request(cluster.client, "/pause", {})


@simulated
async def test_audit_event_has_the_epoch_and_its_failure_does_not_fail_the_command() -> None:
    cluster = ModelCluster()
    await record_audit_event(cluster.client, "first", node="n2")
    cluster.lose_state()
    await record_audit_event(cluster.client, "second")
    cluster.dcs.store(cluster.keys.cluster_state, b"damaged")
    await record_audit_event(cluster.client, "third")
    events, is_from_dcs = await read_events(cluster.client)
    assert [(e.kind, e.epoch, e.is_audited) for e in events] == [("first", 1, True), ("second", 0, True)]
    assert (is_from_dcs, events[0].detail["node"]) == (True, "n2")
    assert events[0].at_ms == pytest.approx(events[0].time_ms, abs=60_000)
    cluster.dcs.set_fault(DcsFault.REFUSED)
    await record_audit_event(cluster.client, "fourth")


@simulated
async def test_events_come_from_the_agents_while_etcd_is_unavailable() -> None:
    cluster = ModelCluster()
    cluster.dcs.set_fault(DcsFault.REFUSED)
    cluster.routes["GET /events"] = disconnect
    with refused("any agent", error=DcsUnavailableError):
        await read_events(cluster.client)
    events = Event(1, "n3", "first", 1), Event(2, "n2", "second", 1)
    cluster.nodes["n3"].routes["GET /events"] = lambda node, body: (200, events[0].to_json())
    cluster.nodes["n2"].routes["GET /events"] = lambda node, body: (200, events[1].to_json())
    assert await read_events(cluster.client) == (events, False)


@pytest.mark.parametrize(
    ("method", "status", "body", "expected"),
    [
        ("submit", 409, b'{"ok": false, "message": "no"}', AgentReply(409, False, "no")),
        ("submit", 200, b"[1]", AgentReply(200, False, "[1]")),
        ("submit", 502, b" ", AgentReply(502, False, "None")),
        ("submit", 200, b"<html>", AgentUnavailableError),
        ("submit", 403, b"{}", ConfigurationError),
        ("get", 200, b"{}", AgentUnavailableError),
        ("get", 401, b"", AgentUnavailableError),
        ("call", 400, b'{"message": "no"}', PostgresError),
        ("call", 421, b'{"message": "no"}', PostgresError),
        ("call", 503, b"{}", AgentUnavailableError),
        ("call", 503, b"<html>", AgentUnavailableError),
        ("call", 200, b"{}", AgentUnavailableError),
        ("call", 500, b'{"message": "no"}', AgentUnavailableError),
        ("outcome", 400, b'{"message": "no"}', ConfigurationError),
        ("outcome", 400, b"[]", ConfigurationError),
        ("outcome", 503, b"{}", HoldfastError),
        ("outcome", 503, b"\xff", HoldfastError),
        ("lost", 200, b"[{}]", AgentUnavailableError),
    ],
)
@simulated
async def test_unusable_response_raises_the_documented_error(
    method: str, status: int, body: bytes, expected: Any
) -> None:
    cluster = ModelCluster(size=1)
    for route in ("POST /x", "GET /x", "GET /outcome", "GET /lost"):
        cluster.routes[route] = lambda *_: (status, body)
    agent = cluster.client.agent_client("n1")
    calls: dict[str, Callable[[], Any]] = {
        "submit": lambda: agent.submit("/x", {}),
        "get": lambda: agent.get("/x", NodeReport.from_json),
        "call": lambda: agent.call("GET", "/x", NodeReport.from_json, PostgresError, 0),
        "outcome": lambda: agent.fetch_outcome({}, 0),
        "lost": agent.fetch_lost_reports,
    }
    try:
        assert await calls[method]() == expected
    except HoldfastError as error:
        assert type(error) is expected  # noqa: PT017


@pytest.mark.parametrize(
    ("sudo_user", "login_uid", "users", "expected"),
    [
        ("alice", "7", {0: "root", 7: "bob"}, "alice as root"),
        ("", "7", {0: "root", 7: "bob"}, "bob as root"),
        ("", "0", {0: "root"}, "root"),
        ("", "7", {}, "uid 0"),
        ("", "", {0: "root"}, "root"),
        ("", FileNotFoundError(), {0: "r\u00f6t"}, "r?t"),
    ],
)
def test_operator_is_named_by_the_login_behind_sudo(
    monkeypatch: pytest.MonkeyPatch, sudo_user: str, login_uid: object, users: dict[int, str], expected: str
) -> None:
    environment = {"SUDO_USER": sudo_user, "SSH_CONNECTION": "10.0.0.7 50000 10.0.0.1 22"}
    monkeypatch.setattr(requests, "os", Mock(geteuid=lambda: 0, environ=environment))
    monkeypatch.setattr(requests, "pwd", Mock(getpwuid=lambda uid: Mock(pw_name=users[uid])))
    monkeypatch.setattr(requests, "Path", lambda name: Mock(read_text=Mock(side_effect=[login_uid])))
    assert build_requester_headers() == {
        USER_HEADER: f"{expected} on {socket.gethostname()}",
        ORIGIN_HEADER: "10.0.0.7",
    }


@pytest.mark.parametrize(("connected", "duration_s"), [([False, None], 2), ([False, True], 32), ([None, None], 32)])
@simulated
async def test_slow_etcd_is_given_up_early_only_if_the_agents_have_lost_it_too(
    monkeypatch: pytest.MonkeyPatch, connected: list[bool | None], duration_s: int
) -> None:
    cluster = ModelCluster(size=2)
    for node, is_connected in zip(cluster.nodes.values(), connected, strict=True):
        node.is_agent_up = is_connected is not None
        node.report["dcs_connected"] = is_connected
    monkeypatch.setattr(cluster.client, "http", Mock())
    monkeypatch.setattr(client, "AgentClient", lambda session, url: cluster.client.client_for(url))
    with lasting(duration_s, 0.1), refused(error=DcsUnavailableError):
        async with cluster.client.limit_dcs_wait():
            await asyncio.Event().wait()


@pytest.mark.parametrize("has_state", [True, False])
@simulated
async def test_known_node_that_the_cluster_state_lacks_is_no_member(has_state: bool) -> None:
    cluster = ModelCluster()
    cluster.client._known = cluster.client.topology
    cluster.change_state(voters=("n1", "n2"))
    if not has_state:
        cluster.lose_state()
    await cluster.client.discover()
    assert cluster.client.nodes == ("n1", "n2", "n3")[: 3 - has_state]
    cluster.dcs.set_fault(DcsFault.REFUSED)
    await cluster.client.discover()
    assert len(cluster.client.topology.addresses) == 3
