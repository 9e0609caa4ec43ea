"""The gateway's choice among the members of etcd, in simulated time."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from dataclasses import dataclass, field

import pytest

from holdfast.core.config.settings import DcsSettings
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.errors import DcsUnavailableError
from holdfast.dcs import etcd_gateway
from holdfast.dcs.etcd_gateway import EtcdGateway, EtcdRejectedError, JsonObject
from tests.support.simulated_time import in_simulated_time

A, B, C, D = (f"http://127.0.0.{number}:1" for number in (1, 2, 3, 4))


@dataclass
class Etcd:
    members: list[str] = field(default_factory=lambda: [A, B, C])
    """The client URLs. That of a member that has not started is empty."""
    silent: set[str] = field(default_factory=set)
    is_rejecting: bool = False
    listed_at_s: list[int] = field(default_factory=list)
    writers: list[str] = field(default_factory=list)

    async def post(self, endpoint: str, path: str, body: JsonObject) -> JsonObject:
        if path.endswith("/member/list"):
            self.listed_at_s.append(round(asyncio.get_running_loop().time()))
        if path.endswith("/put"):
            self.writers.append(endpoint)
        if endpoint in self.silent:
            await asyncio.Event().wait()
        if self.is_rejecting:
            raise EtcdRejectedError(9, "rejected")
        return {"members": [{"ID": index, "clientURLs": [url] * bool(url)} for index, url in enumerate(self.members)]}


@pytest.fixture
def etcd(monkeypatch: pytest.MonkeyPatch) -> Etcd:
    etcd = Etcd()
    monkeypatch.setattr(EtcdGateway, "_post_authenticated", etcd.post)
    monkeypatch.setattr(etcd_gateway, "learn_address", lambda endpoint: None)
    return etcd


@contextlib.asynccontextmanager
async def _open(*, managed: bool = True) -> AsyncIterator[EtcdGateway]:
    gateway = EtcdGateway(DcsSettings(endpoints=(A, B, C), managed=managed), Timeouts())
    gateway.follow_members()
    try:
        yield gateway
    finally:
        await gateway.close()


async def _find_responder(gateway: EtcdGateway) -> str | None:
    with contextlib.suppress(DcsUnavailableError):
        return (await gateway.call("/v3/kv/range", {})).endpoint
    return None


@pytest.mark.parametrize(
    ("members", "managed", "expected"),
    [
        ([D, C, A], True, [A, C, D]),
        ([D, C], True, [C, D]),
        ([D, C, ""], True, [A, B, C, D]),
        ([], True, [A, B, C]),
        ([D], False, [A, B, C]),
    ],
)
@in_simulated_time
async def test_former_member_is_dropped_once_all_current_ones_are_known(
    etcd: Etcd, members: list[str], managed: bool, expected: list[str]
) -> None:
    etcd.members = members
    async with _open(managed=managed) as gateway:
        await asyncio.sleep(4)
        etcd.members = []
        responders = []
        while responder := await _find_responder(gateway):
            responders.append(responder)
            etcd.silent.add(responder)
    assert responders == expected


@in_simulated_time
async def test_members_are_listed_rarely_unless_something_has_happened(etcd: Etcd) -> None:
    async with _open() as gateway:
        await asyncio.sleep(61)
        assert etcd.listed_at_s == [3, 6, 30, 60]
        etcd.listed_at_s.clear()
        gateway.follow_members()
        etcd.is_rejecting = True
        await asyncio.sleep(12)
        etcd.is_rejecting = False
        await asyncio.sleep(20)
        assert etcd.listed_at_s == [63, 66, 69, 72, 75, 78]


@in_simulated_time
async def test_local_member_is_preferred_again_once_it_responds(etcd: Etcd) -> None:
    async with _open() as gateway:
        await asyncio.sleep(10)
        etcd.silent = {A}
        assert (await _find_responder(gateway), gateway.should_leave(C)) == (B, False)
        etcd.silent.clear()
        await asyncio.sleep(3)
        assert await _find_responder(gateway) == A
        assert [gateway.should_leave(endpoint) for endpoint in (A, B)] == [False, True]


@pytest.mark.parametrize(
    ("is_idle", "idempotent", "writers"), [(False, False, [A]), (False, True, [A, B]), (True, False, [B])]
)
@in_simulated_time
async def test_write_that_may_have_been_delivered_is_repeated_only_if_it_is_idempotent(
    etcd: Etcd, is_idle: bool, idempotent: bool, writers: list[str]
) -> None:
    async with _open(managed=False) as gateway:
        await _find_responder(gateway)
        await asyncio.sleep(10 * is_idle)
        etcd.silent = {A}
        with pytest.raises(DcsUnavailableError) if writers == [A] else contextlib.nullcontext():
            await gateway.call("/v3/kv/put", {}, idempotent=idempotent)
    assert etcd.writers == writers
