"""The routes that the console polls.

A collector (`holdfast.api.collector`) queries the cluster and renders the data outside the process of the HA
loop, so that no viewer can delay it. All viewers share the results, which are collected only while there are viewers.
"""

import asyncio
import json
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from aiohttp import web

from holdfast.api.collector import Result, SectionSource
from holdfast.api.service import build_error_response
from holdfast.core.config.settings import NodeSettings, WitnessSettings
from holdfast.core.config.timeouts import COLLECTOR_SECTION_TIMEOUT_S
from holdfast.core.model.errors import ConfigurationError, HoldfastError
from holdfast.core.model.topology import ClusterTopology
from holdfast.features.console import routes
from holdfast.features.console.site import list_member_origins
from holdfast.features.console.timeouts import CONSOLE_RETENTION_S

CONSOLE_INTERVALS_S = {
    "sessions": 1.0,
    "status": 1,
    "traffic": 1,
    "readiness": 3,
    "etcd": 5,
    "findings": 5,
    "slo": 10,
    "incidents": 10,
}
"""Interval at which each section of the web console is collected while it has a viewer."""
CONSOLE_WAIT_S = 0.3
"""Time for which a poll of the console waits for new results before it returns the earlier ones."""


MAX_PENDING: Final = 16
_NO_STORE: Final = {"Cache-Control": "no-store"}


@dataclass(slots=True)
class _Section:
    """The last result of a section. A failure keeps the earlier data, which the page marks as stale."""

    interval_s: float
    requested_s: float | None = None
    collected_s: float | None = None
    duration_s: float = 0.0
    """Time that the collection took, by which parts of the data can be older than ``collected_s``."""
    data: bytes = b"null"
    error: bytes = b"null"

    def store(self, requested_s: float, result: asyncio.Future[Result]) -> None:
        is_ok, value = result.result()
        if is_ok:
            self.data = value
            self.error = b"null"
            self.collected_s = time.monotonic()
            self.duration_s = self.collected_s - requested_s
        else:
            self.error = value

    def clear(self) -> None:
        self.requested_s = None
        self.collected_s = None
        self.data = b"null"
        self.error = b"null"

    def to_json(self) -> bytes:
        age_s = None if self.collected_s is None else time.monotonic() - self.collected_s
        times = json.dumps(
            {
                "interval_s": self.interval_s,
                "collected_s": self.collected_s,
                "age_s": age_s,
                "duration_s": self.duration_s,
            }
        )
        return b'%s, "error": %s, "data": %s}' % (times[:-1].encode(), self.error, self.data)


class ConsoleService:
    """The console's routes. Everything that they return is available with the read-only token."""

    def __init__(
        self,
        settings: NodeSettings | WitnessSettings,
        get_topology: Callable[[], ClusterTopology],
        collector: SectionSource,
    ) -> None:
        self._scheme = settings.api.scheme
        self._get_topology = get_topology
        self._collector = collector
        self._sections = {name: _Section(interval_s) for name, interval_s in CONSOLE_INTERVALS_S.items()}
        self._polled_s = float("-inf")
        self.routes = (
            routes.GET_STATE.bind(self._handle_state),
            routes.GET_REPORT.bind(self._handle_report),
            routes.GET_ACTIVITY.bind(self._handle_activity),
        )

    async def _handle_state(self, request: web.Request) -> web.Response:
        topology = self._get_topology()
        now_s = time.monotonic()
        started = []
        if now_s - self._polled_s > CONSOLE_RETENTION_S:  # nothing was collected while there was no viewer
            for section in self._sections.values():
                section.clear()
        self._polled_s = now_s
        for name, section in self._sections.items():
            # The margin keeps a viewer that polls at exactly the interval from missing every other refresh.
            is_due = section.requested_s is None or now_s - section.requested_s >= 0.8 * section.interval_s
            if is_due and name not in self._collector.pending:
                section.requested_s = now_s
                started.append(result := self._collector.request(name, topology))
                result.add_done_callback(partial(section.store, now_s))
        if started:
            await asyncio.wait(started, timeout=CONSOLE_WAIT_S)
        members = list_member_origins(topology, self._scheme)
        head = json.dumps({"cluster": topology.cluster, "members": members, "witnesses": topology.witnesses})
        sections = b", ".join(b'"%s": %s' % (name.encode(), s.to_json()) for name, s in self._sections.items())
        return web.json_response(body=b'%s, "sections": {%s}}' % (head[:-1].encode(), sections), headers=_NO_STORE)

    async def _handle_report(self, request: web.Request) -> web.Response:
        number = request.query.get("incident", "")
        if not _is_number(number):
            return build_error_response(ConfigurationError("the parameter incident must be an incident's number"))
        return await self._relay(f"report/{number}", b"html")

    async def _handle_activity(self, request: web.Request) -> web.Response:
        period = [request.query.get(name, "") for name in ("since_s", "until_s")]
        if not all(map(_is_number, period)):
            return build_error_response(ConfigurationError("the parameters since_s and until_s must be Unix times"))
        return await self._relay("/".join(["activity", *period]), b"report")

    async def _relay(self, key: str, field: bytes) -> web.Response:
        if key in self._collector.pending or len(self._collector.pending) < MAX_PENDING:
            result = self._collector.request(key, self._get_topology())
            await asyncio.wait([result], timeout=COLLECTOR_SECTION_TIMEOUT_S)
            if result.done():
                is_ok, value = result.result()
                if is_ok:
                    return web.json_response(body=b'{"%s": %s}' % (field, value), headers=_NO_STORE)
                return build_error_response(HoldfastError(json.loads(value)))
        return build_error_response(HoldfastError("the agent is too busy to render the report: try again"))


def _is_number(text: str) -> bool:
    return text.isascii() and text.isdigit() and len(text) < 19
