"""The publication of a record that expires with its process."""

import asyncio

import pytest

from holdfast.core.config.timeouts import Timeouts
from holdfast.dcs.leased_record import LeasedRecord
from holdfast_lab.memory_dcs import DcsFault, MemoryDcs
from tests.support.simulated_time import in_simulated_time, running

TIMEOUTS = Timeouts()
LEASE_S = TIMEOUTS.node_lease_s


async def read_after(dcs: MemoryDcs, delay_s: float) -> bytes | None:
    await asyncio.sleep(delay_s)
    entry = await MemoryDcs("main", dcs.backend).get("key")
    return None if entry is None else entry.value


@in_simulated_time
async def test_record_is_written_only_for_changes_and_expires_with_its_process() -> None:
    dcs = MemoryDcs("main")
    record = LeasedRecord(dcs, TIMEOUTS)
    async with running(record.run()):
        for value in (b"a", b"b"):
            record.publish("key", value)
            assert await read_after(dcs, 0.01) == value
        revision = dcs.backend.revision
        record.publish("key", b"b")
        assert await read_after(dcs, 3 * LEASE_S) == b"b"
        assert dcs.backend.revision == revision
    assert await read_after(dcs, LEASE_S + 1) is None


@pytest.mark.parametrize("fault", [DcsFault.REFUSED, DcsFault.TIMEOUT])
@in_simulated_time
async def test_unchanged_record_returns_after_its_lease_expired(fault: DcsFault) -> None:
    dcs = MemoryDcs("main")
    record = LeasedRecord(dcs, TIMEOUTS)
    record.publish("key", b"a")
    async with running(record.run()):
        assert await read_after(dcs, 1) == b"a"
        dcs.set_fault(fault)
        assert await read_after(dcs, LEASE_S + 1) is None
        dcs.set_fault(DcsFault.NONE)
        assert await read_after(dcs, LEASE_S) == b"a"


@in_simulated_time
async def test_failed_rewrite_is_retried_and_withdrawal_is_immediate() -> None:
    dcs = MemoryDcs("main")
    record = LeasedRecord(dcs, TIMEOUTS)
    record.publish("key", b"a")
    async with running(record.run()):
        assert await read_after(dcs, 0.1) == b"a"
        await dcs.delete("key")
        dcs.set_fault(DcsFault.REFUSED)
        record.rewrite()
        assert await read_after(dcs, 0.1) is None
        dcs.set_fault(DcsFault.NONE)
        assert await read_after(dcs, 1) == b"a"
    await record.withdraw()
    assert await read_after(dcs, 0) is None
