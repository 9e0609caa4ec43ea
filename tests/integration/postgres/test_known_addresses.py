"""Replication from a host whose name only the agent has resolved."""

import socket
from dataclasses import replace
from typing import Any

import pytest

from holdfast.postgres.replication import follow
from holdfast.system import resolver
from tests.support.postgres.lab import Lab

pytestmark = pytest.mark.live

NAME = "primary.invalid"


async def test_standby_streams_from_known_addresses_and_follows_their_change(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    await lab.primary()
    standby, member = await lab.standby("b")
    upstream = replace(lab.upstream("a"), host=NAME)
    addresses = ["127.0.0.2"]
    original = socket.getaddrinfo

    def look_up(host: str, *arguments: Any, **options: Any) -> list[Any]:
        hosts = addresses if host == NAME else [host]
        return [entry for each in hosts for entry in original(each, *arguments, **options)]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    monkeypatch.setattr(resolver, "SLOW_LOOKUP_S", 60)
    await resolver.address_cache.resolve(NAME)
    await follow(standby.instance, upstream, member)
    await lab.until(standby, lambda view: view.uses_own_slot and not view.streaming)

    addresses.append("127.0.0.1")
    await lab.until(standby, lambda view: not view.uses_own_slot)
    await follow(standby.instance, upstream, member)
    view = await lab.until(standby, lambda view: view.uses_own_slot and view.streaming)
    assert view.upstream_host == upstream.address
    assert standby.instance.configuration.read_runtime_config() == standby.instance.runtime
