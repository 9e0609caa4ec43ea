"""The rules of releases, of the order queue and of the last known addresses."""

import asyncio
import socket
from typing import Any

import pytest
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response

from shop import order_queue, releases, resolver
from shop.releases import Flag, Step, judge
from shop_drills.deployment import QUEUE_CONFIG


@pytest.mark.parametrize(
    ("percent", "requests", "errors", "slow", "baseline", "expected"),
    [
        (10, 199, 0, 0, 200, ("growing", 10, None)),
        (10, 200, 0, 0, 199, ("growing", 10, None)),
        (10, 200, 2, 2, 200, ("growing", 25, None)),
        (10, 200, 3, 0, 200, ("growing", 10, None)),
        (10, 200, 0, 3, 200, ("growing", 10, None)),
        (10, 11, 11, 0, 0, ("withdrawn", 0, "errors")),
        (50, 1000, 10, 10, 200, ("growing", 100, None)),
        (50, 1000, 11, 0, 200, ("withdrawn", 0, "errors")),
        (50, 1000, 0, 11, 200, ("withdrawn", 0, "latency")),
        (100, 1000, 11, 0, 0, ("withdrawn", 0, "errors")),
        (100, 200, 0, 0, 0, ("complete", 100, None)),
    ],
)
def test_release_grows_only_within_one_percent_of_errors_and_twice_the_baseline(
    percent: int, requests: int, errors: int, slow: int, baseline: int, expected: object
) -> None:
    latencies = [20.1] * slow + [20.0] * (requests - slow)
    step = judge(
        Step(status="growing", percent=percent, errors=errors, candidate_ms=latencies, baseline_ms=[10] * baseline)
    )
    assert (step.status, step.percent, step.reason) == expected


async def hang(request: Request) -> Response:
    return await asyncio.Future[Response]()


async def test_flag_keeps_its_customers_counts_a_hang_and_expires(monkeypatch: pytest.MonkeyPatch) -> None:
    flag = Flag("new", hang, hang)
    reports: list[Step] = []

    async def select(percent: int, status: str = "growing") -> set[int]:
        async def report(name: str, measured: Step) -> dict[str, Any]:
            reports.append(measured)
            return {"status": status, "percent": percent}

        monkeypatch.setattr(releases, "report", report)
        await flag.synchronize()
        return {customer for customer in range(1000) if flag.selects(str(customer))}

    monkeypatch.setattr(releases, "FLAG_TTL_S", 600)
    assert 70 < len(first := await select(10)) < 130
    assert first < await select(25) < await select(100)
    earlier = asyncio.create_task(flag.handle(Request({"type": "http", "headers": []})))
    await asyncio.sleep(0)
    monkeypatch.setattr(releases, "TIMEOUT_S", 0)
    with pytest.raises(TimeoutError):
        await flag.handle(Request({"type": "http", "headers": []}))
    await select(100)
    assert not reports[-1].candidate_ms
    earlier.cancel()
    await asyncio.wait([earlier])
    monkeypatch.setattr(releases, "FLAG_TTL_S", 0)
    assert not await select(100)
    assert reports[-1].errors == 2
    assert len(await select(100, "complete")) == 1000


@pytest.mark.parametrize("name", order_queue.DURABLE)
def test_queue_accepts_the_supplied_configuration_but_no_unknown_setting(name: str) -> None:
    configuration = dict(line.split(" ", 1) for line in QUEUE_CONFIG.read_text().splitlines())
    order_queue.require_durability(configuration)
    del configuration[name]
    with pytest.raises(HTTPException, match="queue_not_durable"):
        order_queue.require_durability(configuration)


class Dns:
    """A system resolver whose answer is an address, an error number, or None for silence."""

    def __init__(self) -> None:
        self.answer: str | int | None = None
        self.lookups = 0
        self.resolver = resolver.Resolver(self.getaddrinfo, {"proxy"})

    async def getaddrinfo(self, host: str, port: int, **_: int) -> Any:
        self.lookups += 1
        if self.answer is None:
            await asyncio.Event().wait()
        if isinstance(self.answer, int):
            raise socket.gaierror(self.answer, "failed")
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (self.answer, port))]

    async def resolve(self, answer: str | int | None) -> Any:
        self.answer = answer
        return (await self.resolver.getaddrinfo("proxy", "6432", type=socket.SOCK_STREAM))[0][4]


async def test_last_address_is_used_only_while_dns_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    dns = Dns()
    assert await dns.resolve("192.0.2.1") == await dns.resolve(socket.EAI_AGAIN) == ("192.0.2.1", 6432)
    assert await dns.resolve("192.0.2.2") == ("192.0.2.2", 6432)
    monkeypatch.setattr(resolver, "WAIT_S", 0)
    assert {await dns.resolve(None) for _ in range(5)} == {("192.0.2.2", 6432)}
    assert dns.lookups == 4
    dns.resolver.refresh("proxy")[1].cancel()


@pytest.mark.parametrize(("error", "max_age_s"), [(socket.EAI_NONAME, 600), (socket.EAI_AGAIN, 0)])
async def test_deleted_or_old_address_is_not_used(error: int, max_age_s: int, monkeypatch: pytest.MonkeyPatch) -> None:
    dns = Dns()
    await dns.resolve("192.0.2.1")
    monkeypatch.setattr(resolver, "MAX_AGE_S", max_age_s)
    for answer in (error, socket.EAI_AGAIN):
        with pytest.raises(socket.gaierror):
            await dns.resolve(answer)
