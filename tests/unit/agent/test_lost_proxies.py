"""The conditions under which the sessions of a silent proxy are ended."""

import asyncio
from typing import Any

import pytest

from holdfast.agent.lost_proxies import LostProxyService
from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.model.drain import ClientBackend
from holdfast.core.model.errors import PostgresError
from holdfast.core.model.proxy_backends import ProxyBackends, derive_process_id
from tests.support.agent.context import fake, now_s, returning, running_all
from tests.support.simulated_time import in_simulated_time

REPORT = ProxyBackends(secret="secret", pids=frozenset({1, 2, 3}))
ROWS = [(1, "", "Client", "ClientRead", False), (2, "", "IPC", "SyncRep", False), (3, "", "", "", False)]


class Node:
    """A node whose proxy has reported the backends of `ROWS`, and has then lost its lease."""

    def __init__(self, *, had_lease: bool = True) -> None:
        self.leases = [derive_process_id(REPORT.secret)] * had_lease
        self.rows: Any = ROWS
        self.terminated: list[tuple[int, int]] = []
        self.recorded: list[tuple[str, int]] = []
        self.cache = fake(list_leased_proxies=lambda: self.leases, connected=True, policy=DEFAULT_POLICY)
        session = fake(fetch=returning(self._fetch), close=returning(lambda: None))
        self.instance = fake(running=True, new_session=lambda: session, get_session=lambda purpose: session)
        self.service = LostProxyService(self.cache, self.instance, lambda *values: self.recorded.append(values), 6)
        self.service.accept(REPORT, "10.0.0.9", is_local=False)
        self.leases = []

    def _fetch(self, query: str, parameters: tuple[Any, ...]) -> object:
        if "pg_terminate_backend" not in query:
            return self.rows
        self.terminated.append((parameters[0], round(now_s())))
        self.rows = [row for row in self.rows if row[0] != parameters[0]]
        return [(True,)]


@in_simulated_time
async def test_sessions_outside_a_commit_in_two_checks_after_the_timeout_are_ended() -> None:
    node = Node()
    async with running_all(node.service.run()):
        await asyncio.sleep(13)
        node.rows = [(2, "", "Client", "ClientRead", False)]
        await asyncio.sleep(10)
    assert (node.terminated, node.recorded) == ([(1, 10), (3, 10), (2, 16)], [("10.0.0.9", 2), ("10.0.0.9", 1)])


@pytest.mark.parametrize("obstacle", ["lease", "report", "dcs", "pause", "stopped", "active", "error", "unknown"])
@in_simulated_time
async def test_no_session_is_ended_with(obstacle: str) -> None:
    node = Node(had_lease=obstacle != "unknown")
    async with running_all(node.service.run()):
        await asyncio.sleep(9)
        node.leases = [derive_process_id(REPORT.secret)] * (obstacle == "lease")
        node.cache.connected = obstacle != "dcs"
        node.cache.policy = DEFAULT_POLICY.with_changes({"paused": obstacle == "pause"})
        node.instance.running = obstacle != "stopped"
        node.rows = {"active": [*ROWS, (4, "", "", "", True)], "error": PostgresError()}.get(obstacle, ROWS)
        if obstacle == "report":
            node.service.accept(REPORT, "10.0.0.9", is_local=False)
        await asyncio.sleep(8)
    assert (node.terminated, node.recorded) == ([], [])


@pytest.mark.parametrize(
    ("is_connected", "is_recent", "pids"), [(True, False, [2, 3]), (False, False, [1, 2, 3]), (True, True, [1, 2, 3])]
)
@in_simulated_time
async def test_drain_does_not_wait_for_the_waiting_sessions_of_a_silent_proxy(
    is_connected: bool, is_recent: bool, pids: list[int]
) -> None:
    node = Node()
    node.cache.connected = is_connected
    node.rows = [*ROWS, (4, "", "", "", is_recent)]
    backends = [ClientBackend(pid, "app", "shop", "", "active", "earlier", 0) for pid in (1, 2, 3)]
    assert [backend.pid for backend in await node.service.omit_abandoned(backends, 2)] == pids
