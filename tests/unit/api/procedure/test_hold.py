"""The command's side of a hold, with one proxy that gives a fixed answer."""

import asyncio
from unittest.mock import Mock

import pytest

from holdfast.api.procedure import hold
from holdfast.api.procedure.hold import HoldError, hold_clients
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.hold import HoldAcknowledgement, HoldRequest
from holdfast_lab.memory_dcs import MemoryDcs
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
        assert 0 < held.remaining_ms < 5000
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
