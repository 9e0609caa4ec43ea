"""The steps between SIGTERM and the drain, and the requests to replaced processes."""

import asyncio
import signal
import time
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from holdfast.core.config.settings import ProxySettings
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.proxy_peers import PeerReply, PeerRequest
from holdfast.proxy import replacement
from holdfast.proxy.predecessors import TAKEOVER_REQUEST, ask_predecessors, serve_successors
from holdfast.system import overlap, systemd
from tests.support.proxy.simulated_proxy import SimulatedProxy, sim

__all__ = ["sim"]

LOOKUP = PeerRequest(lookup=((1, b"key!"),))
DETACH = {"watchdog 0": 0.5, "detach 110.0": 0.5}


@pytest.mark.parametrize(
    ("case", "expected"),
    [
        ({"can_detach": False, "restart_s": 999}, {"drain": 0}),
        ({"restart_s": 999}, {"drain": 1}),
        ({"restart_s": 2}, {"drain": 1, "close": 2, "watchdog 0": 2, "detach 110.0": 2}),
        ({}, {"store": 0.5, **DETACH, "drain": 30.5, "close": 30.5}),
        ({"request": LOOKUP}, {"store": 0.5, **DETACH, "drain": 30.5, "close": 30.5}),
        ({"request": TAKEOVER_REQUEST}, {"store": 0.5, **DETACH, "drain": 3, "close": 3}),
        ({"write_port": 9}, {"drain": 0.5, "close": 0.5, **DETACH}),
        ({"write_port": None}, {"drain": 0.5, "close": 0.5, **DETACH}),
        ({"listen_error": PermissionError()}, {"drain": 0.5}),
        ({"listen_error": PermissionError(), "restart_s": 2}, {"drain": 1}),
    ],
)
def test_restarted_proxy_serves_until_its_successor_can(
    sim: SimulatedProxy, monkeypatch: pytest.MonkeyPatch, case: dict[str, Any], expected: dict[str, float]
) -> None:
    steps: list[tuple[str, float]] = []
    settings = sim.proxy.settings

    def record(step: str) -> None:
        steps.append((step, time.monotonic() - 1000))

    async def close_status_port() -> None:
        record("close")

    def read_settings() -> ProxySettings:
        if (port := case.get("write_port", 1)) is None:
            raise ConfigurationError("invalid")
        return settings.model_copy(update={"proxy": settings.proxy.model_copy(update={"write_port": port})})

    server = Mock()
    serve = AsyncMock(return_value=server, side_effect=case.get("listen_error"))
    monkeypatch.setattr(replacement, "serve_successors", serve)
    monkeypatch.setattr(signal, "raise_signal", lambda number: None)
    monkeypatch.setattr(overlap, "can_detach", lambda: case.get("can_detach", True))
    monkeypatch.setattr(overlap, "detach", lambda lifetime_s: record(f"detach {lifetime_s}"))
    monkeypatch.setattr(systemd, "store_sockets", lambda sockets: record("store"))
    monkeypatch.setattr(systemd, "set_watchdog", lambda timeout_s: record(f"watchdog {timeout_s}"))
    process = replacement.Replacement([], close_status_port, read_settings, sim.proxy.answer_peer)
    sim.start(process.run(settings, lambda: record("drain")))
    sim.after(case.get("restart_s", 0.5), process._begin_restart)
    sim.advance(3)
    if "request" in case:
        assert sim.run(serve.call_args.args[1](case["request"])) == PeerReply()
    sim.advance(100)
    assert steps == list(expected.items())
    assert not server.close.called


@pytest.mark.parametrize(("can_detach", "is_early"), [(False, False), (True, False), (True, True)])
def test_restart_signal_ends_the_process_even_if_it_came_during_the_start(
    sim: SimulatedProxy, monkeypatch: pytest.MonkeyPatch, can_detach: bool, is_early: bool
) -> None:
    handlers: dict[int, object] = {}
    raised: list[int] = []
    monkeypatch.setattr(sim.loop, "add_signal_handler", handlers.__setitem__)
    monkeypatch.setattr(signal, "raise_signal", raised.append)
    monkeypatch.setattr(overlap, "can_detach", lambda: can_detach)
    monkeypatch.setattr(overlap, "has_early_restart", lambda: is_early)
    replacement.Replacement([], AsyncMock(), Mock(), AsyncMock()).accept_restarts()
    sim.advance(0)
    assert (list(handlers), raised) == ([signal.SIGUSR2] * can_detach, [signal.SIGTERM] * is_early)


async def test_predecessors_that_have_exited_are_forgotten_and_those_that_fail_are_kept(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)  # the path of a socket must be short
    live, failing, stale, removed = paths = [Path(name) for name in "abcd"]
    monkeypatch.setattr(overlap, "predecessor_sockets", set(paths))
    (tmp_path / stale).touch()
    reply = PeerReply(found=frozenset((0,)), has_released=True)
    answer = AsyncMock(return_value=reply)
    async with await serve_successors(live, answer), await serve_successors(failing, AsyncMock(side_effect=OSError)):
        assert await ask_predecessors(LOOKUP) == reply
    answer.assert_awaited_once_with(LOOKUP)
    assert overlap.predecessor_sockets == set(paths) - {stale, removed}


@pytest.mark.parametrize(("request_", "timeout_s"), [(LOOKUP, 5), (PeerRequest(cancel=(1, b"key!")), 60)])
def test_lookup_gives_up_on_a_predecessor_before_its_sender_does(
    sim: SimulatedProxy, monkeypatch: pytest.MonkeyPatch, request_: PeerRequest, timeout_s: int
) -> None:
    monkeypatch.setattr(overlap, "predecessor_sockets", {Path("stopped")})
    monkeypatch.setattr(asyncio, "open_unix_connection", lambda path: asyncio.Future())
    task = asyncio.create_task(ask_predecessors(request_))
    sim.advance(timeout_s - 0.1)
    assert not task.done()
    sim.advance(0.2)
    assert (task.result(), len(overlap.predecessor_sockets)) == (PeerReply(), 1)
