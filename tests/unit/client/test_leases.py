"""The renewal and the loss of a lease with a term of 30 seconds."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from holdfast_client import leases
from holdfast_client.errors import LeaseLost
from tests.support.simulated_time import in_simulated_time, running


@pytest.fixture
def runner(monkeypatch: pytest.MonkeyPatch) -> Mock:
    monkeypatch.setattr(leases, "time", Mock(monotonic=lambda: asyncio.get_running_loop().time()))
    return Mock(run_statement=AsyncMock(return_value=(1, 1)), connect=Mock(return_value=Mock(errors=(OSError,))))


@in_simulated_time
async def test_lease_is_renewed_after_each_third_of_its_term_until_refused(runner: Mock) -> None:
    lease = leases.Lease(runner, "job", 30)
    await lease.acquire(0)
    runner.run_statement.side_effect = [(1,), (1,), (1,), None]
    await lease.renew_until_lost(asyncio.sleep)
    assert asyncio.get_running_loop().time() == 40
    with pytest.raises(LeaseLost):
        lease.check()


@pytest.mark.parametrize(("outage_s", "is_lost"), [(19, False), (22, True)])
@in_simulated_time
async def test_lease_survives_an_outage_of_two_thirds_of_its_term(runner: Mock, outage_s: int, is_lost: bool) -> None:
    lease = leases.Lease(runner, "job", 30)
    await lease.acquire(0)
    async with running(lease.renew_until_lost(asyncio.sleep)):
        await asyncio.sleep(19)
        runner.run_statement.side_effect = OSError
        await asyncio.sleep(outage_s)
        runner.run_statement.side_effect = None
        await asyncio.sleep(30)
        assert lease.lost is is_lost
