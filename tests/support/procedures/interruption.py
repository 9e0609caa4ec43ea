"""Tests of commands in simulated time, with a fault at each change that a command makes.

A test with `at_every_change` runs once for each change, and so for each state in which the command can be stopped::

    @at_every_change()
    async def test_interrupted_command_is_completed(interruption: Interruption) -> None:
        cluster = ModelCluster()
        if not await interruption.run(command(cluster.client)):
            await command(cluster.client)
        assert ...

The models report each request with `read` or `change`.
"""

import asyncio
import contextlib
import functools
import itertools
import re
import time
from collections.abc import Callable, Coroutine, Iterator
from contextvars import ContextVar, copy_context
from enum import StrEnum
from typing import Any, cast
from unittest import mock

import pytest

from holdfast.core.model.errors import HoldfastError
from tests.support.simulated_time import in_simulated_time

type Test[**P] = Callable[P, Coroutine[Any, Any, None]]


class Fault(StrEnum):
    KILLED = "killed"
    """The command ends after the change, without any cleanup. For the next change, that is a kill before it."""
    CANCELLED = "cancelled"
    """The operator presses Ctrl-C after the change."""
    REFUSED = "refused"
    """The request fails, and has no effect."""
    RESPONSE_LOST = "response-lost"
    """The request fails after it has taken effect."""


class Interruption:
    """A fault at the change with the given index, among those of the command that is passed to `run`."""

    def __init__(self, fault: Fault, index: int = 0) -> None:
        self.fault = fault
        self.index = index
        self.changes: list[str] = []
        self.is_killed = False
        self.error: HoldfastError | None = None
        self.task: asyncio.Task[object] | None = None

    async def run(self, command: Coroutine[Any, Any, object]) -> bool:
        """Return whether the command has succeeded in spite of the fault."""
        context = copy_context()
        context.run(_CURRENT.set, self)
        self.task = asyncio.create_task(command, context=context)
        await asyncio.wait([self.task])
        if self.task.cancelled():
            return False
        try:
            self.task.result()
        except HoldfastError as error:
            if len(self.changes) <= self.index:
                raise
            self.error = error
        return self.error is None


_CURRENT: ContextVar[Interruption | None] = ContextVar("interruption", default=None)


def read() -> None:
    """Begin a request. That of a killed command never arrives."""
    if (current := _CURRENT.get()) is not None and current.is_killed:
        raise asyncio.CancelledError


@contextlib.contextmanager
def change(name: str, error: type[HoldfastError]) -> Iterator[None]:
    """Enclose a request that has an effect, and that raises ``error`` if it fails."""
    read()
    if (current := _CURRENT.get()) is not None:
        current.changes.append(name)
    if current is None or current.task is None or len(current.changes) != current.index + 1:
        yield
        return
    if current.fault is Fault.REFUSED:
        raise error("the request has failed")
    yield
    if current.fault is Fault.RESPONSE_LOST:
        raise error("the response was lost")
    current.is_killed = current.fault is Fault.KILLED
    current.task.cancel()


def simulated[**P](test: Test[P]) -> Callable[P, None]:
    """Run a test like `in_simulated_time`, also for `time.monotonic` and for work that a thread would do."""

    async def call_at_once(function: Callable[..., object], *arguments: object) -> object:
        return function(*arguments)

    def clock() -> float:
        return (
            1024 + asyncio.get_running_loop().time()
        )  # an origin of 0 would hide the confusion of times and durations

    @functools.wraps(test)
    async def run(*args: P.args, **kwargs: P.kwargs) -> None:
        with mock.patch.object(time, "monotonic", clock), mock.patch.object(asyncio, "to_thread", call_at_once):
            try:
                await test(*args, **kwargs)
            finally:
                others = asyncio.all_tasks() - {asyncio.current_task()}
                for task in others:
                    task.cancel()
                await asyncio.gather(*others, return_exceptions=True)

    return in_simulated_time(run)


def at_every_change[**P](*faults: Fault, stride: int = 1) -> Callable[[Test[P]], Callable[P, None]]:
    """Repeat a test, whose argument ``interruption`` moves to the next change until the command has no more.

    The cost grows with the square of their number. With a ``stride``, only the extended tier tries every change.
    """
    faults = faults or (Fault.KILLED, Fault.REFUSED, Fault.RESPONSE_LOST)
    cases = [pytest.param((fault, stride), id=fault) for fault in faults]
    if stride > 1:
        cases += [pytest.param((fault, 1), id=f"{fault}-everywhere", marks=pytest.mark.extended) for fault in faults]

    def decorate(test: Test[P]) -> Callable[P, None]:
        @functools.wraps(test)
        def run(*args: P.args, **kwargs: P.kwargs) -> None:
            fault, step = cast("tuple[Fault, int]", kwargs["interruption"])
            for index in itertools.count(step - 1, step):
                kwargs["interruption"] = interruption = Interruption(fault, index)
                try:
                    simulated(test)(*args, **kwargs)
                except BaseException as error:
                    error.add_note(f"{fault} at the last of these changes: {interruption.changes[: index + 1]}")
                    raise
                if len(interruption.changes) <= index:
                    assert index >= step, "the command was never interrupted"
                    return

        parametrized: Callable[P, None] = pytest.mark.parametrize("interruption", cases)(run)
        return parametrized

    return decorate


@contextlib.contextmanager
def refused(*facts: str, error: type[Exception] = HoldfastError) -> Iterator[None]:
    """Expect an error whose message has all ``facts``."""
    with pytest.raises(error, match="(?s)" + "".join(f"(?=.*{re.escape(fact)})" for fact in facts)):
        yield


@contextlib.contextmanager
def lasting(duration_s: float, tolerance_s: float = 1) -> Iterator[None]:
    """Expect the block to take ``duration_s`` of simulated time, or up to ``tolerance_s`` more."""
    began_s = asyncio.get_running_loop().time()
    yield
    assert -1e-6 <= asyncio.get_running_loop().time() - began_s - duration_s <= tolerance_s
