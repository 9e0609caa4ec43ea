"""Execution of seeds. It replaces the proxy's I/O for the whole process, and needs the preparation in ``__main__``."""

import asyncio
import logging
import random
import traceback
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest.mock import patch

import structlog

from holdfast.proxy.admission.limiter import Permit
from holdfast.proxy.admission.query_limit import ThrottlePermit
from holdfast.proxy.client import ProxyClient
from holdfast.proxy.pool.orphans import _OrphanedStatement
from holdfast.proxy.pool.server_connection import ServerConnection
from holdfast_lab.sim.loop import SimulatedLoop
from tests.support.proxy.generated.network import Link, Network
from tests.support.proxy.generated.scenario import Scenario
from tests.support.proxy.generated.statements import Violation

_START_S = 1000.0
"""The proxy uses a monotonic time of 0 for "never"."""


@dataclass
class Result:
    failure: str | None
    coverage: Counter[str]
    trace: list[str]


class _Future(asyncio.Future[Any]):
    """A future whose hash can be replaced."""


class _Loop(SimulatedLoop):
    def create_future(self) -> asyncio.Future[Any]:
        return _Future(loop=self)

    def raise_unhandled(self) -> None:
        """Raise an exception that has ended a task and that no code has retrieved. The first task comes last."""
        for task in reversed(self._tasks):
            if task._log_traceback:
                task.result()


class _CancelStream:
    """Both results of `asyncio.open_connection`, through which the proxy sends a cancel request."""

    def __init__(self, network: Network, link: Link) -> None:
        self._network = network
        self._link = link
        self._delay_ms = network.random.choice((0, 0, 2, 20))

    def write(self, data: bytes) -> None:
        self._network.schedule(self._delay_ms, lambda: self._link.write(data))

    async def read(self) -> None:
        await self._network.sleep(self._delay_ms + 2)

    def close(self) -> None:
        self._link.close()


class Campaign:
    _scenario: Scenario
    _network: Network

    def __init__(self, directory: Path) -> None:
        self._token_file = directory / "token"
        self._token_file.touch(0o600)
        self._token_file.write_text("token")
        self._hashes: dict[int, tuple[int, object]] = {}
        structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
        replacements: dict[str, object] = {
            "holdfast.proxy.run.Reactor": lambda: self._network,
            "holdfast.proxy.net.syscalls.send": lambda descriptor, data: self._network.links[descriptor].write(data),
            "holdfast.proxy.net.syscalls.receive": lambda descriptor: self._network.links[descriptor].read(),
            "holdfast.proxy.pool.server_connection._open_socket": lambda to: self._scenario.servers.connect(to.node),
            "holdfast.proxy.admission.server_load._fetch_activity": lambda *_: self._scenario.agent.sample_activity(),
            "holdfast.proxy.admission.server_load._poll_load": lambda *_: asyncio.sleep(0),
            "holdfast.proxy.reads.wal_sources.AgentWalSource.connect": lambda _: asyncio.sleep(0, False),
            "holdfast.proxy.routing.agent_requests.AgentRequests._send": lambda _, *request: self._scenario.agent.send(
                *request
            ),
            "asyncio.open_connection": self._open_cancel_stream,
            "secrets.token_bytes": random.randbytes,
        }
        for name, replacement in replacements.items():
            patch(name, replacement).start()
        for member in (_Future, _OrphanedStatement, Permit, ProxyClient, ServerConnection, ThrottlePermit):
            patch.object(member, "__hash__", lambda instance: self._hash(instance)).start()

    def _hash(self, instance: object) -> int:
        """Assign consecutive hashes to the members of sets, whose order would otherwise depend on memory addresses."""
        return self._hashes.setdefault(id(instance), (len(self._hashes), instance))[0]

    async def _open_cancel_stream(self, sock: Link) -> tuple[_CancelStream, _CancelStream]:
        stream = _CancelStream(self._network, sock)
        return stream, stream

    def run(self, seed: int, *, is_traced: bool = False) -> Result:
        random.seed(seed)
        self._hashes.clear()
        loop = _Loop()  # type: ignore[abstract]
        loop.max_steps = 500_000
        loop.run_until(_START_S)
        self._network = Network(loop, random.Random(seed), is_traced=is_traced)
        self._scenario = Scenario(self._network, self._token_file)
        failure = None
        try:
            self._run_loop(loop)
        except Violation as violation:
            failure = str(violation)
        result = Result(failure, self._scenario.coverage, list(self._network.trace or ()))
        result.coverage["loop steps"] = loop.steps
        _abandoned.extend(self._network.list_tasks())
        return result

    def _run_loop(self, loop: _Loop) -> None:
        task = loop.create_task(self._scenario.run())
        task.add_done_callback(lambda _: setattr(loop, "stopping", True))
        try:
            while not task.done():
                loop.run_until(loop.time() + 1)
                loop.raise_unhandled()
        except Violation:
            raise
        except Exception as error:
            self._network.log("proxy", traceback.format_exc())
            raise Violation(f"unhandled exception: {error!r}") from error


_abandoned: list[asyncio.Task[Any]] = []
"""The tasks of failed runs. If they were collected, their cleanup code would act on a later run."""
