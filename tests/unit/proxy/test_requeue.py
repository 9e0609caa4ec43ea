"""The cancellation of running executions, with a failure at each of its steps."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import pytest

from holdfast.core.model.errors import ProtocolViolationError
from holdfast.core.pgwire import messages as m
from holdfast.proxy.pool.requeue import cancel_excess
from holdfast.proxy.pool.server_connection import (
    ServerConnection,
    ServerNotReadyError,
    ServerRefusedError,
    ServerUnavailableError,
)
from holdfast.proxy.protocol.effects import CodeSummary, Effect
from holdfast.proxy.routing.router import ServerTarget
from tests.support.proxy.simulated_endpoint import HANGS, Script, finish, open_server
from tests.support.proxy.simulated_proxy import SimulatedProxy, sim

__all__ = ["sim"]


@dataclass
class Execution:
    """A `RunningExecution`, with the values that its callback has received."""

    server: ServerConnection | None
    code: CodeSummary = field(default_factory=CodeSummary)
    keeps_deadlocking: bool = False
    settled: list[bool] = field(default_factory=list)

    def find_interruptible(self) -> ServerConnection | None:
        return self.server

    def summarize_repeated(self) -> CodeSummary:
        return self.code

    def interrupt(self) -> Callable[[bool], None]:
        return self.settled.append


class Canceller(Script):
    """The steps ``login``, ``rate`` and ``query`` of `cancel_excess`."""

    def __init__(self, sim: SimulatedProxy) -> None:
        super().__init__()
        self.sim = sim
        self.process_ids: list[tuple[str, ...]] = []

    async def log_in(self, target: ServerTarget, parameters: dict[str, str], timeout_ms: int) -> ServerConnection:
        await self.play("login")
        server = await self.sim.log_in(None, target, parameters)
        server.query = self._query  # type: ignore[method-assign]
        return server

    async def _query(self, sql: str, *values: str) -> Any:
        self.process_ids.append(values)
        return await self.play("query")

    async def rate(self, server: ServerConnection, code: CodeSummary, since_s: float) -> Effect:
        await self.play("rate")
        return code.effect


def test_only_executions_that_are_still_running_and_can_be_repeated_are_cancelled(sim: SimulatedProxy) -> None:
    unknown, ended, changed, reading, writing = (Execution(open_server(sim)) for _ in range(5))
    unknown.code = CodeSummary(Effect.UNKNOWN)
    writing.keeps_deadlocking = True
    canceller = Canceller(sim)
    canceller.delay_s = 1
    sim.after(0.5, lambda: setattr(ended, "server", None))
    sim.after(2.5, lambda: setattr(changed, "code", CodeSummary(uses={b"nother"})))
    executions = [Execution(None), unknown, ended, changed, reading, writing]
    assert sim.run(cancel_excess(executions, canceller.log_in, canceller.rate)) == 2
    assert [execution.settled for execution in executions] == [[], [], [], [], [True], [True]]
    assert (canceller.process_ids, canceller.nodes.count("rate")) == ([("{104,105}", "{105}")], 2)


@pytest.mark.parametrize(
    ("step", "failure", "settled"),
    [
        ("login", ServerUnavailableError(), []),
        ("login", ServerRefusedError(m.fatal("28000", "denied")), []),
        ("rate", ServerUnavailableError(), []),
        ("rate", ProtocolViolationError(), []),
        ("rate", HANGS, []),
        ("query", ServerNotReadyError(), [True]),
        ("query", ServerUnavailableError(), [False]),
        ("query", ProtocolViolationError(), [False]),
        ("query", HANGS, [False]),
    ],
)
def test_failure_for_one_user_does_not_stop_the_others(
    sim: SimulatedProxy, step: str, failure: object, settled: list[bool]
) -> None:
    executions = [Execution(open_server(sim, user=user)) for user in "ab"]
    canceller = Canceller(sim)
    canceller.set(**{step: [failure, None]})
    request = cancel_excess(executions, canceller.log_in, canceller.rate)
    assert finish(sim, request) == (1, 30_000 if failure is HANGS else 0)
    assert ([execution.settled for execution in executions], len(sim.n1.open_backends)) == ([settled, [True]], 2)
