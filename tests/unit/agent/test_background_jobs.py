"""The executor's record of its running job."""

import asyncio
import inspect
from unittest.mock import Mock

from holdfast.agent.action_executor import ActionExecutor


async def test_late_callback_of_a_finished_job_does_not_end_the_next_rebuild() -> None:
    executor = ActionExecutor(*(Mock() for _ in inspect.signature(ActionExecutor).parameters))

    async def finish() -> None: ...

    executor._start_job(Mock(), finish(), rebuilding=False)
    await asyncio.sleep(0)  # the job ends, and its callback is queued behind this task
    assert executor._start_job(Mock(), asyncio.sleep(3600), rebuilding=True)
    await asyncio.sleep(0)
    states = [executor.rebuilding]
    await executor.cancel_job()
    assert [*states, executor.rebuilding] == [True, False]
