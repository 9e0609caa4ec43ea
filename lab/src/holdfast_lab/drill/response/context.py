"""Result and load of the drills of the first response."""

import asyncio
import contextlib
import itertools
from collections import Counter
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field

import psycopg

from holdfast.api.requests import send_request
from holdfast.core.model.first_response import IncidentKind
from holdfast.features.monitoring.response.operations import diagnose
from holdfast.system.tasks import cancel_and_wait
from holdfast_lab.drill.hosts.cluster import HostCluster
from holdfast_lab.drill.hosts.probes import fetch, wait_until
from holdfast_lab.drill.results.measurement import Measurement
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.connection import connect

_WRITERS = 4
_EVENT_TIMEOUT_S = 10


@dataclass(slots=True)
class ResponseResult:
    """The result of one run, which has passed if there are no ``problems``."""

    postgresql: str = ""
    acknowledged: int = 0
    lost: int = 0
    errors: dict[str, int] = field(default_factory=dict)
    """The writers' errors in the protected trial, by SQLSTATE."""
    measurements: dict[str, float] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)
    targets: list[Measurement] = field(default_factory=list)


class ResponseContext:
    """State of one run."""

    def __init__(self, cluster: LocalCluster | HostCluster, report: Callable[[str], None]) -> None:
        self.cluster = cluster
        self.report = report
        self.result = ResponseResult(cluster.postgresql_version)
        self.acknowledged: list[int] = []
        self.errors: Counter[str] = Counter()
        self._ids = itertools.count(1)

    def expect(self, condition: object, problem: str) -> None:
        if not condition:
            self.result.problems.append(problem)

    @contextlib.asynccontextmanager
    async def write(self, statement: str, interval_s: float) -> AsyncIterator[None]:
        """Run ``statement``, which inserts its parameter into ``writes``, at most once per interval in each writer."""
        writers = [asyncio.create_task(self._write(statement.encode(), interval_s)) for _ in range(_WRITERS)]
        try:
            yield
        finally:
            await cancel_and_wait(*writers)

    async def _write(self, statement: bytes, interval_s: float) -> None:
        loop = asyncio.get_running_loop()
        dsn = self.cluster.write_dsn
        while True:
            try:
                async with await connect(dsn, {"search_path": "public"}, close_on_cancel=True) as session:
                    for number in self._ids:
                        next_s = loop.time() + interval_s
                        await session.execute(statement, (number,))
                        self.acknowledged.append(number)
                        await asyncio.sleep(next_s - loop.time())
            except psycopg.Error as error:
                self.errors[error.sqlstate or "connection"] += 1
                await asyncio.sleep(0.25)

    async def expect_diagnosis(self, cause: str, text: str) -> None:
        """Check that `holdfast check now` names ``cause``, with ``text`` in its message and an automatic action."""
        _, problems = await diagnose(self.cluster)
        for problem in problems:
            self.report(f"diagnosis of {problem.subject} ({problem.code}): {problem.message}; action: {problem.action}")
        is_named = any(p.code == cause and text in p.message and p.action for p in problems)
        self.expect(is_named, f"the diagnosis does not name {cause} and its automatic action")

    async def has_event(self, kind: str, rule: str, timeout_s: float = _EVENT_TIMEOUT_S) -> bool:
        """Wait for an event in the event log."""

        async def is_recorded() -> bool:
            return any((event.kind, event.rule) == (kind, rule) for event in await self.cluster.events())

        return await wait_until(is_recorded, timeout_s, 0.5)

    async def end_protected_trial(self, primary: str, incident: IncidentKind) -> None:
        """Check the writes and the primary, and disable the response for the control."""
        result = self.result
        stored = {number for (number,) in await fetch(self.cluster.write_dsn, "SELECT DISTINCT id FROM writes")}
        result.acknowledged = len(self.acknowledged)
        result.errors = dict(self.errors)
        result.lost = len(set(self.acknowledged) - stored)
        self.expect(not result.lost, f"{result.lost} acknowledged writes are missing")
        self.expect(await self.cluster.find_serving_primary() == primary, "the primary was replaced")
        for event in await self.cluster.events():
            if event.kind.startswith("response."):
                self.report(f"event of {event.source}: {event.kind} {event.rule}")
        await send_request(self.cluster, "/policy", {"first_response_disabled": [incident]})
        self.report(f"protection off: first_response_disabled={incident}")
