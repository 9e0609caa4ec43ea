"""Supervision of optional services."""

import asyncio
import itertools
from collections.abc import Sequence

import pytest
from structlog.testing import capture_logs

from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.findings import Finding
from holdfast.system.services import OptionalServices

TIMEOUTS = Timeouts().model_copy(update={"min_retry_delay_ms": 4, "max_retry_delay_ms": 16})


@pytest.mark.parametrize(
    "error",
    [KeyError("hunter2"), MemoryError(), SystemExit(1), asyncio.CancelledError(), ExceptionGroup("", [OSError()])],
    ids=lambda error: type(error).__name__,
)
async def test_failing_service_is_reported_and_restarted_with_back_off(error: BaseException) -> None:
    reports: asyncio.Queue[Sequence[Finding]] = asyncio.Queue()
    starts_s: list[float] = []

    async def service() -> None:
        starts_s.append(asyncio.get_running_loop().time())
        if len(starts_s) < 4:
            raise error

    with capture_logs() as logs:
        await OptionalServices(TIMEOUTS, reports.put_nowait).run(service, "advice")
    pauses_s = [later - earlier for earlier, later in itertools.pairwise(starts_s)]
    assert all(pause >= least for pause, least in zip(pauses_s, (0.003, 0.007, 0.015), strict=True))
    (finding,) = reports.get_nowait()
    assert finding.message == 'background service "advice" failed'
    assert "hunter2" not in f"{logs} {finding}"
    async with asyncio.timeout(30):
        while await reports.get():  # until the finding is cleared
            pass


async def test_cancelled_service_is_not_restarted_even_if_its_cleanup_fails() -> None:
    started = asyncio.Event()

    async def service() -> None:
        try:
            started.set()
            await asyncio.Event().wait()
        finally:
            raise OSError

    task = asyncio.create_task(OptionalServices(TIMEOUTS).run(service))
    await started.wait()
    task.cancel()
    await asyncio.wait([task], timeout=30)
    assert task.cancelled()
