"""The times at which a port asks the agents for their servers' load (docs/internals/overload.md)."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from holdfast.core.model.first_response import WriteRestriction
from holdfast.core.model.server_activity import ServerActivity
from holdfast.proxy.admission.admission_base import UNLIMITED, SessionUsage
from holdfast.proxy.admission.server_load import poll_activity, poll_load_during_ramp
from tests.support.simulated_time import in_simulated_time, running
from tests.unit.proxy.admission.test_throttle import Client, Port, now_ms

pytestmark = pytest.mark.usefixtures("loop_clock")

IDLE = ServerActivity(2, {}).to_json()
RESTRICTED = ServerActivity(2, {}, write_restriction=WriteRestriction("disk")).to_json()


class Agents:
    """Agents that give the same response, or with None, never respond."""

    def __init__(self, response: bytes | Exception | None = IDLE, *, has_standby: bool = False) -> None:
        self.response = response
        self.token = SimpleNamespace(headers={"Authorization": "token"})
        self.requests: list[tuple[str, float]] = []
        self.routing: Any = SimpleNamespace(
            agents=self,
            get_primary=lambda: SimpleNamespace(node="n1", api_url="primary"),
            get_standby_agent_urls=lambda: {"n2": "standby"} if has_standby else {},
        )

    async def fetch(self, url: str, *_: object) -> bytes:
        self.requests.append((url, round(now_ms(), 3)))
        if isinstance(self.response, Exception):
            raise self.response
        return self.response or await asyncio.Future[bytes]()

    async def request(self, url: str, path: str) -> SimpleNamespace:
        return SimpleNamespace(body=await self.fetch(url, path))

    async def poll(self, port: Port, duration_s: float, *, is_write_port: bool = True) -> list[float]:
        async with running(poll_activity(port.throttle, port.admission, self.routing, is_write_port=is_write_port)):
            await asyncio.sleep(duration_s)
        return [at_ms for _, at_ms in self.requests]


@pytest.mark.parametrize(
    ("traffic", "response", "duration_s", "times_ms"),
    [
        ("none", IDLE, 1, []),
        ("past", IDLE, 3, [0]),
        ("past", RESTRICTED, 1, [0, 400, 800]),
        ("running", IDLE, 1, [0, 400, 800]),
        ("running", b"{", 1, [0, 400, 800]),
        ("running", OSError(), 1, [0, 400, 800]),
        ("running", None, 6, [0, 5200]),
        ("burst", IDLE, 0.15, [0, 120, 140]),
    ],
)
@in_simulated_time
async def test_samples_follow_the_traffic(
    traffic: str, response: bytes | Exception | None, duration_s: float, times_ms: list[int]
) -> None:
    port = Port()
    for client in port.begin(0 if traffic == "none" else 1):
        if traffic == "past":
            port.admission.release_at(client.permit, 0)
        if traffic == "burst":
            asyncio.get_running_loop().call_later(0.1, port.throttle.bursts.join, 1, SessionUsage())
    assert await Agents(response).poll(port, duration_s) == times_ms
    has_sample = traffic != "none" and response in (IDLE, RESTRICTED)
    assert port.throttle.counter.min_window == (4 if has_sample else UNLIMITED)


@in_simulated_time
async def test_port_with_a_limit_samples_frequently_without_traffic() -> None:
    port = Port()
    for client in await port.overload():
        client.end()
    assert await Agents().poll(port, 0.4) == [31.25, 181.25, 331.25]


@pytest.mark.parametrize(
    ("is_write_port", "has_standby", "server", "urls"),
    [
        (True, True, "primary", ["primary"]),
        (True, True, "routed", ["standby", "primary"]),
        (False, True, "standby", ["standby"]),
        (False, True, "primary", ["standby", "primary"]),
        (False, False, "standby", ["primary"]),
    ],
)
@in_simulated_time
async def test_port_samples_the_servers_that_it_uses(
    is_write_port: bool, has_standby: bool, server: str, urls: list[str]
) -> None:
    port, agents = Port(), Agents(RESTRICTED, has_standby=has_standby)
    client = Client(port)
    client.server.target = SimpleNamespace(is_primary=server == "primary", node="n2")
    if server == "routed":
        port.throttle.routed_sessions[client] = None
    else:
        client.begin()
    await agents.poll(port, 0.1, is_write_port=is_write_port)
    assert [url for url, _ in agents.requests] == urls
    assert (port.throttle.write_restriction is not None) == is_write_port


@in_simulated_time
async def test_proxy_without_a_token_asks_for_no_sample() -> None:
    port, agents = Port(), Agents()
    agents.token.headers = {}
    port.begin(1)
    assert await agents.poll(port, 1) == []


@pytest.mark.parametrize(
    ("response", "times_ms"), [(b"{", [1000, 1500, 2000]), (OSError(), [1000, 1500, 2000]), (None, [1000, 1750])]
)
@in_simulated_time
async def test_load_is_polled_during_a_ramp_despite_failures(
    response: bytes | Exception | None, times_ms: list[int]
) -> None:
    admission, agents = Port().admission, Agents(response)
    async with running(poll_load_during_ramp(admission, agents.routing, 250)):
        await asyncio.sleep(1)
        admission.ramp_active.set()
        await asyncio.sleep(1.25)
    assert agents.requests == [("primary", at_ms) for at_ms in times_ms]
