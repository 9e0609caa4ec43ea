"""Test logins: which databases are tried when, and what their failures show."""

import asyncio
from typing import Any
from unittest.mock import AsyncMock

import pytest

from holdfast.agent import login_monitor
from holdfast.agent.feature_hooks import FeatureHooks
from holdfast.core.model.errors import PostgresError
from holdfast.core.model.repair import LoginError, RepairReport
from tests.support.agent.context import FakeAgent, fake, returning, running_all
from tests.support.ha.builders import N1, N2, TIMEOUTS, observation, peer
from tests.support.simulated_time import in_simulated_time

DAMAGED = LoginError("XX001", "damaged")
HANG_S = TIMEOUTS.hang_timeout_ms / 1000


class Server:
    """A server whose ``results`` are the outcome of a login to each database."""

    def __init__(self, agent: FakeAgent, **results: Exception | LoginError | None) -> None:
        self.results = results
        self.postmaster_id: str | None = "1"
        self.logins: list[str] = []
        self.hooks = FeatureHooks()
        self.list_databases = returning(lambda: list(self.results))
        self.try_login = returning(lambda database: self.logins.append(database) or self.results[database])  # type: ignore[func-returns-value]
        server = fake(
            get_postmaster_id=lambda: self.postmaster_id,
            list_databases=lambda: self.list_databases(),
            try_login=self.try_login,
        )
        self.monitor = login_monitor.LoginMonitor(server, TIMEOUTS, lambda: agent.observation, self.hooks)


@in_simulated_time
async def test_healthy_databases_take_turns_while_the_server_runs() -> None:
    server = Server(FakeAgent(), a=None, b=None, c=None)
    async with running_all(server.monitor.run()):
        await asyncio.sleep(15.5)
        server.postmaster_id = None
        await asyncio.sleep(10)
    assert sorted(server.logins) == ["a", "b", "c"]
    assert (server.monitor.errors, server.monitor.is_failover_lossless, server.monitor.has_clients) == ({}, False, True)


@pytest.mark.parametrize("end", ["success", "refusal", "silence", "drop", "restart"])
@in_simulated_time
async def test_failure_counts_after_the_hang_timeout_and_until(end: str) -> None:
    server = Server(FakeAgent(), other=None, shop=DAMAGED)
    async with running_all(server.monitor.run()):
        await asyncio.sleep(HANG_S + 0.5)
        assert server.monitor.errors == {}
        await asyncio.sleep(1)
        assert (server.monitor.errors, server.monitor.accepts_other_logins) == ({"shop": "damaged"}, True)
        if end == "drop":
            del server.results["shop"]
        elif end == "restart":
            server.postmaster_id = "2"
        else:
            server.results["shop"] = {"refusal": LoginError("53300", ""), "silence": PostgresError()}.get(end)  # type: ignore[assignment]
        await asyncio.sleep(1)
        assert server.monitor.errors == {}


@in_simulated_time
async def test_crash_counts_at_once_and_outlasts_the_restart_that_it_causes() -> None:
    server = Server(FakeAgent(), shop=LoginError("XX000", "crashed", is_crash=True))
    async with running_all(server.monitor.run()):
        await asyncio.sleep(1.5)
        server.postmaster_id = "2"
        await asyncio.sleep(2)
    assert (server.monitor.errors, server.logins) == ({"shop": "crashed"}, ["shop"])


@pytest.mark.parametrize(("backends", "has_clients"), [([], False), (["app"], True), (PostgresError(), True)])
@in_simulated_time
async def test_primary_finds_out_quickly_that_every_database_fails(backends: object, has_clients: bool) -> None:
    server = Server(FakeAgent(), a=DAMAGED, b=DAMAGED, c=DAMAGED)
    server.hooks.list_backends = returning(lambda: backends)
    async with running_all(server.monitor.run()):
        await asyncio.sleep(3.5)
        assert (server.monitor.accepts_other_logins, server.monitor.has_clients) == (False, has_clients)
        server.list_databases = returning(PostgresError)
        await asyncio.sleep(1)
        assert server.monitor.accepts_other_logins


@pytest.mark.parametrize(
    ("is_primary", "files", "slots", "is_lossless"),
    [
        (True, [], {"n1": ["own"], "n3": ["not promotable"]}, True),
        (False, [], {}, False),
        (True, ["unlogged"], {}, False),
        (True, OSError(), {}, False),
        (True, PostgresError(), {}, False),
        (True, [], {"n2": ["orders"]}, False),
    ],
)
@in_simulated_time
async def test_failover_is_lossless_only_if_nothing_is_known_to_stay_behind(
    is_primary: bool, files: object, slots: dict[str, Any], is_lossless: bool
) -> None:
    agent = FakeAgent(N1 if is_primary else N2)
    agent.policy = agent.policy.with_changes({"nodes": {"n3": {"promotable": False}}})
    server = Server(agent, shop=None)
    server.monitor.has_commit_error = True
    server.hooks.list_unlogged_files = returning(lambda check: files)
    server.hooks.list_slots_not_ready = returning(lambda node: slots.get(node, []))
    async with running_all(server.monitor.run()):
        await asyncio.sleep(1.5)
    assert server.monitor.is_failover_lossless is is_lossless


@in_simulated_time
async def test_databases_that_fail_on_a_peer_are_tested_here() -> None:
    agent = FakeAgent(N2)
    agent.changes["peers"] = {"n1": peer(N1, repair=RepairReport(failing_databases=("a", "c", "absent")))}
    server = Server(agent, a=None, b=None, c=LoginError("53300", ""))
    async with running_all(server.monitor.run()):
        await asyncio.sleep(1.5)
    assert (server.monitor.working_databases, sorted(server.logins)) == (("a",), ["a", "b", "c"])


@pytest.mark.parametrize("sqlstate", ["XX000", "08006"])
async def test_login_that_crashes_is_repeated_after_growing_pauses(
    sqlstate: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    minute = 0
    attempts = []

    async def try_login(database: str) -> LoginError:
        attempts.append(minute)
        return LoginError(sqlstate, "crashed", is_crash=True)

    monkeypatch.setattr(login_monitor, "monotonic_ms", lambda: minute * 60_000)
    server = AsyncMock(try_login=try_login, list_databases=AsyncMock(return_value=["shop"]))
    monitor = login_monitor.LoginMonitor(server, TIMEOUTS, observation, FeatureHooks())
    while minute < 100:
        await monitor._test_databases(observation())
        minute += 1
    assert attempts == [0, 10, 30, 70]
