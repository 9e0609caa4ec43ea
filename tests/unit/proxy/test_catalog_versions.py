"""The time for which a client waits for an agent's catalog version."""

import socket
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


async def test_new_primary_gets_no_extra_time_for_its_login() -> None:
    routing = Routing("main")
    routing.agents.token.tokens = Tokens("x")
    client = CatalogVersionClient(routing)
    with socket.socket() as refusing, mock.patch.object(Wait, "fixed", wraps=Wait.fixed) as fixed:
        refusing.bind(("127.0.0.1", 0))
        for epoch in (1, 2):
            url = f"http://127.0.0.1:{refusing.getsockname()[1]}/n{epoch}"
            target: Any = SimpleNamespace(is_remote=False, is_primary=True, epoch=epoch, api_url=url)
            answer = client.request(target, "app")
            assert answer is not None
            assert await answer == UNKNOWN_CATALOG_VERSION
    await client.close()
    await routing.agents.close()
    assert fixed.call_args_list == [mock.call(2.0), mock.call(0.5)]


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
