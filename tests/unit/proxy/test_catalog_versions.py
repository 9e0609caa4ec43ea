"""The time for which a client waits for an agent's catalog version."""

from dataclasses import replace
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.model.catalog_version import UNKNOWN_CATALOG_VERSION, CatalogVersion
from holdfast.proxy.endpoint.catalog_versions import CatalogVersionClient
from holdfast.proxy.routing.router import Routing
from holdfast.system.security.tokens import Tokens
from holdfast.system.waiting import Wait
from tests.support.proxy.simulated_endpoint import HANGS, AgentScript, agents, find_target, finish
from tests.support.proxy.simulated_proxy import SimulatedProxy, sim

__all__ = ["agents", "sim"]


async def test_preparation_that_fails_during_a_promotion_does_not_exclude_the_agent() -> None:
    routing = Routing("main")
    routing.agents.token.tokens = Tokens("x")
    client = CatalogVersionClient(routing)
    version = CatalogVersion(checksum="1", has_stateful_code=False)
    target: Any = SimpleNamespace(is_remote=False, is_primary=True, epoch=2, api_url="http://n2")
    with mock.patch.object(routing.agents, "fetch", side_effect=[TimeoutError, version.model_dump_json()]) as fetch:
        client.prepare(target, "app")
        await Wait(10).until(lambda: fetch.await_count == 1)
        answer = client.request(target, "app")
        assert answer is not None
        assert await answer == version
    await client.close()


async def test_agent_that_failed_in_an_earlier_epoch_is_awaited_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ProxyTimeouts, "catalog_version_retry_ms", 0)
    routing = Routing("main")
    routing.agents.token.tokens = Tokens("x")
    client = CatalogVersionClient(routing)
    version = CatalogVersion(checksum="1", has_stateful_code=False)
    with mock.patch.object(routing.agents, "fetch", side_effect=[TimeoutError, version.model_dump_json()]):
        for epoch, expected in ((1, UNKNOWN_CATALOG_VERSION), (3, version)):
            target: Any = SimpleNamespace(is_remote=False, is_primary=True, epoch=epoch, api_url="http://n1")
            answer = client.request(target, "app")
            assert answer is not None
            assert await answer == expected
    await client.close()


async def test_new_epoch_makes_no_client_wait_for_the_probe_of_a_failing_agent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ProxyTimeouts, "catalog_version_retry_ms", 0)
    routing = Routing("main")
    routing.agents.token.tokens = Tokens("x")
    client = CatalogVersionClient(routing)
    standby: Any = SimpleNamespace(is_remote=False, is_primary=False, epoch=1, api_url="http://n3")
    primary: Any = SimpleNamespace(is_remote=False, is_primary=True, epoch=2, api_url="http://n2")
    with mock.patch.object(routing.agents, "fetch", side_effect=TimeoutError):
        answer = client.request(standby, "app")
        assert answer is not None
        await answer
        assert client.request(standby, "app") is None  # starts the probe
        assert client.request(primary, "app") is not None
        assert client.request(standby, "app") is None
        await client.close()


VERSION = CatalogVersion(checksum="1")


@pytest.mark.parametrize(
    ("epoch", "is_sidecar", "pause_s", "wait_ms"),
    [(1, False, 0.99, 500), (1, False, 1, 2000), (2, False, 1.99, 500), (2, True, 0, 2000), (2, False, 2, 2000)],
)
def test_client_waits_longer_if_the_agent_must_log_in_except_after_a_promotion(
    sim: SimulatedProxy, agents: AgentScript, epoch: int, is_sidecar: bool, pause_s: float, wait_ms: int
) -> None:
    client = CatalogVersionClient(sim.proxy.routing, is_sidecar=is_sidecar)
    agents.set(n1=[VERSION, VERSION, HANGS])
    target = replace(find_target(sim), epoch=epoch)
    results = []
    for asked, delay_s in ((find_target(sim), 0), (target, 0), (target, pause_s)):
        sim.advance(delay_s)
        answer = client.request(asked, "app")
        assert answer is not None
        results.append(finish(sim, answer))
    assert results == [(VERSION, 0), (VERSION, 0), (UNKNOWN_CATALOG_VERSION, wait_ms)]


def test_failing_agent_is_probed_in_the_background_after_a_second(sim: SimulatedProxy, agents: AgentScript) -> None:
    agents.set(n1=[503, HANGS, VERSION])
    awaited = []
    for pause_s in (0.5, 0.5, 8.75, 0.25, 0.25, 0):
        awaited.append(sim.endpoint.catalog_versions.request(find_target(sim), "app") is not None)
        sim.advance(pause_s)
    assert (awaited, agents.times_ms) == ([True, False, False, False, False, True], [0, 1000, 10_000, 10_250])


def test_request_serves_only_the_checks_that_began_before_it(sim: SimulatedProxy, agents: AgentScript) -> None:
    agents.set(n1=[VERSION, CatalogVersion(checksum="2")])
    agents.delay_s = 0.1
    answers = []
    for pause_s in (0.01, 0.01, 1):
        answers.append(sim.endpoint.catalog_versions.request(find_target(sim), "app"))
        sim.advance(pause_s)
    assert ([answer and answer.result().checksum for answer in answers], agents.times_ms) == (["1", "2", "2"], [0, 100])


def test_agent_is_not_asked_across_regions_or_about_a_name_of_unknown_encoding(sim: SimulatedProxy) -> None:
    target = find_target(sim)
    cases = [(replace(target, is_remote=True), "app"), (replace(target, api_url=""), "app"), (target, "é")]
    assert [sim.endpoint.catalog_versions.request(*case) for case in cases] == [None] * 3


def test_release_and_preparation_are_limited_in_time(sim: SimulatedProxy, agents: AgentScript) -> None:
    client = sim.endpoint.catalog_versions
    agents.set(n1=[HANGS])
    assert finish(sim, client.release(find_target(sim), "app")) == (None, 1000)
    for pause_s in (7.9, 0.2, 0):
        client.prepare(find_target(sim), "app")
        sim.advance(pause_s)
    assert agents.times_ms == [0, 1000, 9100]
