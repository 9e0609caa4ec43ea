"""The samples that an agent's WebSocket supplies."""

import asyncio
from types import SimpleNamespace

import aiohttp
import pytest

from holdfast.core.model.wal_sample import AgentWalSample, WalSample
from holdfast.proxy.reads import wal_sources
from holdfast.proxy.reads.wal_sources import AgentWalSource
from tests.support.proxy.simulated_endpoint import HANGS, Script, find_target, finish
from tests.support.proxy.simulated_proxy import SimulatedProxy, sim

__all__ = ["sim"]

SAMPLE = WalSample(100)


def make_answer(node: str = "n1", epoch: int | None = 1, backend: str = "a") -> object:
    data = AgentWalSample(node=node, epoch=epoch, backend=backend, sample=SAMPLE).to_json()
    return SimpleNamespace(type=aiohttp.WSMsgType.BINARY, data=data)


@pytest.mark.parametrize(
    ("node", "answers", "connected", "sampled"),
    [
        ("n1", [make_answer()], (True, 0), SAMPLE),
        ("n2", [make_answer("n2", None)], (True, 0), SAMPLE),
        ("n1", [make_answer(), make_answer(backend="restarted")], (True, 0), "AgentSampleError"),
        ("n1", [HANGS, make_answer()], (False, 1000), SAMPLE),
        *(
            (node, [answer], (False, 0), "AgentSampleError")
            for node, answer in (
                ("n1", make_answer("n2")),
                ("n1", make_answer(epoch=2)),
                ("n1", make_answer(epoch=None)),
                ("n2", make_answer("n2")),
                ("n1", SimpleNamespace(type=aiohttp.WSMsgType.CLOSE)),
                ("n1", SimpleNamespace(type=aiohttp.WSMsgType.BINARY, data=b"{")),
                ("n1", aiohttp.ClientError()),
                ("n1", ConnectionResetError()),
            )
        ),
    ],
)
def test_sample_must_come_from_the_same_backend_of_the_expected_server(
    sim: SimulatedProxy,
    monkeypatch: pytest.MonkeyPatch,
    node: str,
    answers: list[object],
    connected: object,
    sampled: object,
) -> None:
    script = Script()
    script.set(agent=answers)
    socket = SimpleNamespace(send_bytes=lambda data: asyncio.sleep(0), receive=lambda: script.play("agent"))
    session = SimpleNamespace(ws_connect=lambda url, headers: asyncio.sleep(0, socket))
    monkeypatch.setattr(wal_sources, "create_session", lambda *settings: session)
    source = AgentWalSource(sim.proxy.routing, find_target(sim, node))
    assert (finish(sim, source.connect()), finish(sim, source.sample())[0]) == (connected, sampled)
