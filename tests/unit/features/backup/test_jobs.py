"""The jobs of two agents that share a DCS."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

import pytest

from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.errors import BackupError, ConfigurationError
from holdfast.features.backup.jobs import JobRunner
from holdfast.features.backup.types import JobAccess, JobProgress
from holdfast.system.services import OptionalServices
from holdfast.system.tasks import cancel_and_wait
from holdfast_lab.memory_dcs import MemoryDcs


@dataclass(frozen=True)
class Request:
    action: str = "wait"


async def work(request: Request, progress: JobProgress) -> Request:
    if request.action == "wait":
        await asyncio.Event().wait()
    if request.action != "return":
        raise BackupError("no space") if request.action == "fail" else KeyError("secret")
    return request


def create_runner(dcs: MemoryDcs, node: str) -> JobRunner:
    settings = SimpleNamespace(node=SimpleNamespace(name=node), cluster=SimpleNamespace(name="main"))
    agent: Any = SimpleNamespace(settings=settings, dcs=dcs, services=OptionalServices(Timeouts()))
    runner = JobRunner(agent)
    for access in JobAccess:
        runner.register(access.value, Request, work, access)
    return runner


@pytest.fixture
async def runners() -> AsyncIterator[list[JobRunner]]:
    """Yield the agents of n1 and n2, and the process that replaces the first after a crash."""
    dcs = MemoryDcs("main")
    created = [create_runner(dcs, node) for node in ("n1", "n2", "n1")]
    tasks = [asyncio.create_task(runner.run()) for runner in created]
    await asyncio.sleep(0)
    yield created
    await cancel_and_wait(*tasks)


@pytest.mark.parametrize(
    ("first", "second", "must_wait"),
    [
        ("write", "remove", True),
        ("read", "remove", True),
        ("remove", "read", True),
        ("write", "write", True),
        ("write", "read", False),
        ("read", "read", False),
    ],
)
async def test_conflicting_job_waits_for_the_first(
    runners: list[JobRunner], first: str, second: str, must_wait: bool
) -> None:
    running = await runners[0].start(first, {})
    assert (await runners[1].start(second, {"action": "return"}) == running) is must_wait
    runners[0].cancel(running.id, "cancelled")
    await runners[0].wait(running.id)
    assert (await runners[1].start(second, {"action": "return"})).node == "n2"


async def test_simultaneous_requests_start_one_job(runners: list[JobRunner]) -> None:
    first, second = await asyncio.gather(*(runner.start("read", {}) for runner in runners[:2]))
    assert first == second


async def test_lock_of_a_crashed_agent_does_not_block_its_successor(runners: list[JobRunner]) -> None:
    assert (await runners[0].start("write", {})).id != (await runners[2].start("write", {})).id


@pytest.mark.parametrize(("action", "error"), [("return", ""), ("fail", "no space"), ("crash", "internal error")])
async def test_ended_job_reports_its_result_and_frees_the_lock(
    runners: list[JobRunner], action: str, error: str
) -> None:
    job = await runners[0].start("write", {"action": action})
    await runners[0].wait(job.id)
    status = runners[0].get_status(job.id)
    assert status is not None
    assert (status.is_finished, (status.error or "").partition(":")[0]) == (True, error)
    assert status.result == (None if error else {"action": action})
    assert (await runners[1].start("remove", {})).node == "n2"


async def test_unknown_job_is_refused(runners: list[JobRunner]) -> None:
    with pytest.raises(ConfigurationError, match="same version"):
        await runners[0].start("other", {})
