"""Requests to the other proxy processes."""

import asyncio
import socket
import time
from dataclasses import replace
from typing import Any
from unittest.mock import AsyncMock

import aiohttp
import pytest

from holdfast.core.model.proxy_peers import ConnectionShortage, PeerReply, PeerRequest
from holdfast.core.model.topology import ProxyRecord
from holdfast.dcs.interface import DcsEntry, DcsSnapshot, KeyDeleted, KeyPut, WatchResync
from holdfast.proxy.group import SharedGauges, WorkerGroup
from holdfast.proxy.peers import PeerTokens, ProxyPeers
from tests.support.proxy.simulated_proxy import KEYS, SimulatedProxy, sim

__all__ = ["sim"]

KEY = (7, b"key!")
SHORTAGE = ConnectionShortage(host="n1", port=1)


class Peers(ProxyPeers):
    """Worker 2 of three. Worker 3 has issued `KEY`."""

    def __init__(self, sim: SimulatedProxy) -> None:
        settings = sim.proxy.settings
        super().__init__(settings, "own", WorkerGroup(2, SharedGauges(3)), PeerTokens(lambda: settings))
        self.requests: list[tuple[object, PeerRequest]] = []
        self.delays_s = {1: 0.001, 3: 0.002}
        self.errors: list[Exception] = []

    async def _send(self, peer: Any, request: PeerRequest) -> PeerReply:
        self.requests.append((peer.api_url or peer.worker, request))
        if self.errors:
            raise self.errors.pop()
        await asyncio.sleep(self.delays_s.get(peer.worker, 0))
        found = [position for position, key in enumerate(request.lookup) if key == KEY and peer.worker == 3]
        return PeerReply(found=frozenset(found), has_released=True)


def test_cancel_request_goes_only_to_the_issuer_and_lookups_are_batched(sim: SimulatedProxy) -> None:
    peers = Peers(sim)
    sim.run(peers.cancel((7, b"short")))
    other = (8, bytes(32))
    sim.run(peers.cancel(other))
    peers.delays_s[1] = 100
    sim.start(peers.cancel(other))
    sim.run(peers.cancel(KEY))
    assert time.monotonic() == pytest.approx(1000.026)
    first, second = PeerRequest(lookup=(other,)), PeerRequest(lookup=(other, KEY))
    assert peers.requests == [(1, first), (3, first), (1, second), (3, second), (3, PeerRequest(cancel=KEY))]


def test_silent_peer_is_awaited_for_ten_seconds_and_then_not_until_it_has_answered(sim: SimulatedProxy) -> None:
    peers = Peers(sim)
    peers.delays_s[1] = 100
    slow, fast = peers.request_release(SHORTAGE)
    sim.advance(9.9)
    assert (slow.done(), fast.result()) == (False, True)
    sim.advance(0.2)
    assert slow.result() is False
    peers.delays_s[1] = 0
    for expected in (1, 2):
        assert len(peers.request_release(SHORTAGE)) == expected
        sim.advance(1)


@pytest.mark.parametrize(
    ("error", "count", "has_released"),
    [
        (aiohttp.ServerDisconnectedError(), 1, True),
        (aiohttp.ClientOSError(), 1, True),
        (aiohttp.ServerDisconnectedError(), 2, False),
        (aiohttp.ClientPayloadError(), 1, False),
    ],
)
def test_request_is_repeated_once_after_a_closed_connection(
    sim: SimulatedProxy, error: Exception, count: int, has_released: bool
) -> None:
    peers = Peers(sim)
    peers.errors = [error] * count
    answers = peers.request_release(SHORTAGE)
    sim.advance(1)
    assert [answer.result() for answer in answers] == [has_released, True]


def test_peers_are_the_other_services_whose_api_is_reachable(sim: SimulatedProxy) -> None:
    def list_remote() -> list[object]:
        peers.requests.clear()
        peers.request_release(SHORTAGE)
        sim.advance(1)
        return [peer for peer, _ in peers.requests[2:]]

    def describe(name: str, **changes: Any) -> DcsEntry:
        record = replace(ProxyRecord(name, "host:1", "host:2", f"http://{name}"), **changes)
        return DcsEntry(KEYS.proxy_address(name), record.to_json(), 1)

    peers = Peers(sim)
    peers.apply_dcs_change(KeyPut(describe("old")))
    entries = (
        *(describe(name) for name in ("a", "own", "z")),
        describe("local", loopback_host=socket.gethostname()),
        describe("elsewhere", loopback_host="another host"),
        describe("without-api", api_url=None),
        replace(describe("unreadable"), value=b"{"),
        replace(describe("other-key"), key=KEYS.policy),
    )
    peers.apply_dcs_change(WatchResync(DcsSnapshot(entries, 1)))
    assert list_remote() == ["http://a", "http://z", "http://local"]
    peers.apply_dcs_change(KeyDeleted(KEYS.proxy_address("z"), 2))
    for url in ("http://b", "http://a"):
        peers.apply_dcs_change(KeyPut(describe("a", api_url=url)))
        assert list_remote() == ["http://local", url]


def test_lookup_cancels_nothing_and_an_abandoned_request_spares_the_next_statement(
    sim: SimulatedProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = sim.connect()
    key = client.session.process_id, client.session.cancel_key
    cancel = AsyncMock()
    monkeypatch.setattr(sim.proxy, "_cancel", cancel)
    for has_continued in (True, False):
        assert sim.run(sim.proxy.answer_peer(PeerRequest(lookup=(KEY, key)))) == PeerReply(found=frozenset((1,)))
        if has_continued:
            client.ask("select 1")
        sim.run(sim.proxy.answer_peer(PeerRequest(cancel=key)))
        assert [call.args for call in cancel.await_args_list] == ([] if has_continued else [key])
