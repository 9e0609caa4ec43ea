"""The command's side of a hold, with one proxy that gives a fixed answer."""

import asyncio
from unittest.mock import Mock

import pytest

from holdfast.api.procedure import hold
from holdfast.api.procedure.hold import HoldError, hold_clients, publish_hold
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.hold import HoldAcknowledgement, HoldRequest
from holdfast.dcs.interface import DcsLease
from holdfast_lab.memory_dcs import DcsFault, MemoryDcs
from tests.support.procedures.interruption import lasting, refused
from tests.support.simulated_time import in_simulated_time, running

KEYS = DcsKeys("main")


@pytest.fixture(autouse=True)
def _use_loop_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hold, "time", Mock(monotonic=lambda: asyncio.get_running_loop().time()))


async def connect(dcs: MemoryDcs) -> Mock:
    await dcs.put(f"{KEYS.proxy_epochs}p1/1", b"")
    cluster = Mock(dcs=lambda: dcs)
    cluster.name = "main"
    return cluster


async def answer(dcs: MemoryDcs, blockers: tuple[str, ...]) -> None:
    await asyncio.sleep(0.1)
    (entry,) = (await dcs.list(KEYS.holds)).entries
    prefix = KEYS.hold_acknowledgements(HoldRequest.from_json(entry.value).lease_id)
    await dcs.put(f"{prefix}p1", HoldAcknowledgement(blockers).to_json())


@pytest.mark.parametrize(("blockers", "must_drain"), [((), True), (("app",), False)])
@in_simulated_time
async def test_hold_lasts_for_the_block(blockers: tuple[str, ...], must_drain: bool) -> None:
    dcs = MemoryDcs("main")
    cluster = await connect(dcs)
    async with (
        running(answer(dcs, blockers)),
        hold_clients(cluster, "a test", max_duration_ms=5000, must_drain=must_drain) as held,
    ):
        assert held.blockers == blockers
        assert held.remaining_ms == pytest.approx(4900, abs=2.5)
        assert (await dcs.list(KEYS.holds)).entries
    assert not (await dcs.list(KEYS.holds)).entries


@pytest.mark.parametrize(
    ("blockers", "proxy", "max_duration_ms", "message"),
    [
        (("app",), "p1", 5000, "stayed open .* in app"),
        ((), "silent", 5000, "did not answer"),
        ((), "p1", 50, "did not answer"),
    ],
    ids=["open-transaction", "silent-proxy", "expired"],
)
@in_simulated_time
async def test_failed_hold_releases_the_clients(
    blockers: tuple[str, ...], proxy: str, max_duration_ms: int, message: str
) -> None:
    dcs = MemoryDcs("main")
    cluster = await connect(dcs)
    await dcs.put(f"{KEYS.proxy_epochs}{proxy}/1", b"")
    with pytest.raises(HoldError, match=message):
        async with running(answer(dcs, blockers)), hold_clients(cluster, "a test", max_duration_ms=max_duration_ms):
            pytest.fail("the block was entered")
    assert not (await dcs.list(KEYS.holds)).entries


@pytest.mark.parametrize(("renewed_s", "valid_s"), [(0.9, 2), (1, 3), (1.9, 3.5), (2.1, 2)])
@in_simulated_time
async def test_hold_is_valid_until_its_lease_or_the_timer_of_the_proxies_ends(renewed_s: float, valid_s: float) -> None:
    request = HoldRequest(0, "a test", None, None, 100, 3500)
    await asyncio.sleep(64)
    async with publish_hold(MemoryDcs("main"), KEYS, request, 1999) as published:
        await asyncio.sleep(renewed_s)
        await published.renew(1000)
        validity = [published.is_valid]
        for delay_s in (valid_s - renewed_s - 0.001, 0.002):
            await asyncio.sleep(delay_s)
            validity.append(published.is_valid)
    assert validity == [renewed_s < valid_s, renewed_s < valid_s, False]


class SlowWrites(MemoryDcs):
    write_s = 0.0

    async def put(self, key: str, value: bytes, lease: DcsLease | None = None) -> int:
        await asyncio.sleep(self.write_s)
        return await super().put(key, value, lease)


@pytest.mark.parametrize(
    ("write_s", "fault", "duration_s", "fact"),
    [
        (0, DcsFault.NONE, 0.25, "did not answer"),
        (0.2, DcsFault.NONE, 0.85, "did not answer"),
        (3.1, DcsFault.NONE, 3.1, "within 3 s"),
        (0, DcsFault.REFUSED, 0, "DCS"),
    ],
)
@in_simulated_time
async def test_silent_proxy_has_more_time_if_etcd_is_slow(
    write_s: float, fault: DcsFault, duration_s: float, fact: str
) -> None:
    dcs = SlowWrites("main")
    cluster = await connect(dcs)
    dcs.write_s = write_s
    dcs.set_fault(fault)
    await asyncio.sleep(64)
    with lasting(duration_s, 0.005), refused(fact, error=HoldError):
        async with hold_clients(cluster, "a test"):
            pytest.fail("the block was entered")
