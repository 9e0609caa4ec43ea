"""The health, status and metrics of the whole service, which the supervisor collects for each HTTP request."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from holdfast.core.config.policy import Policy
from holdfast.core.config.settings import TlsSettings
from holdfast.core.config.timeouts import WorkerTimeouts
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.proxy_status import ProxyStatus, WorkerStatus
from holdfast.proxy.group import SharedGauges, WorkerGauge
from holdfast.proxy.status import render_proxy_metrics
from holdfast.proxy.workers.status_merge import extract_counters, merge_status, merge_workers
from holdfast.proxy.workers.worker_set import WorkerSlot, call_workers, is_answered, wait_for_answers
from holdfast.system import schedule
from holdfast.system.waiting import Wait


class ServiceStatus:
    """A `ProxyStatusSource` over the workers' latest answers. A worker that is late contributes its previous one."""

    def __init__(self, slots: Sequence[WorkerSlot], gauges: SharedGauges, tls: TlsSettings | None) -> None:
        self._slots = slots
        self._gauges = gauges
        self._tls = tls
        self.is_stopping = False
        self._has_synced = False
        self._health: list[tuple[bool, bool]] = []
        self._documents: dict[int, bytes] = {}
        self._policy = b""
        self._retired: dict[str, dict[str, Any]] = {}
        """By cluster, the counters of the workers that have exited."""
        self._database_order: dict[str, None] = {}
        self._calls: dict[str, dict[int, asyncio.Future[Any]]] = {"health": {}, "status": {}}
        self._refreshes: dict[str, asyncio.Task[None]] = {}

    def prepare(self, path: str) -> asyncio.Future[None]:
        """Fetch the data of a page. Concurrent requests share one task."""
        if path.endswith("/live") or (path.endswith("/ready") and (self._has_synced or self.is_stopping)):
            return asyncio.ensure_future(schedule.yield_now())  # a busy worker must not fail a probe
        method = "health" if path.endswith("/health") else "status"
        if method not in self._refreshes or self._refreshes[method].done():
            refresh = self._refresh_health if method == "health" else self._refresh_status
            self._refreshes[method] = asyncio.create_task(refresh())
        return self._refreshes[method]

    def retire(self, number: int) -> None:
        """Keep the counters that have been shown for a worker that has exited."""
        if (raw := self._documents.pop(number, None)) is not None:
            document: ProxyStatus = json.loads(raw)
            cluster = document["cluster"]
            self._retired[cluster] = merge_status([self._retired.get(cluster, {}), extract_counters(document)])

    async def _ask(self, method: str) -> list[Any]:
        while True:
            with suppress(TimeoutError):  # a replacement may be able to answer by now
                async with asyncio.timeout(WorkerTimeouts.unresponsive_s):
                    return await self._ask_once(method)

    async def _ask_once(self, method: str) -> list[Any]:
        """Call the workers, except those that have not answered the previous call."""
        overdue = {number: call for number, call in self._calls[method].items() if not call.done()}
        calls = call_workers((s for s in self._slots if s.has_started and s.number not in overdue), method)
        self._calls[method] = overdue | calls
        if method == "status":
            for number, call in calls.items():
                call.add_done_callback(partial(self._store_document, number))
        return await wait_for_answers((calls or overdue).values(), WorkerTimeouts.status_grace_s)

    def _store_document(self, number: int, call: asyncio.Future[Any]) -> None:
        if is_answered(call) and self._slots[number - 1].has_started:
            self._documents[number], self._policy = call.result()

    async def _refresh_health(self) -> None:
        self._health = [] if self.is_stopping else list(filter(None, await self._ask("health")))

    async def _refresh_status(self) -> None:
        wait = Wait(None)
        while not (await self._ask("status") and self._documents):  # all are being replaced
            await wait.pause()
        if not self._has_synced and len(self._documents) == len(self._slots):
            documents = self._parse_documents().values()
            self._has_synced = all(document["dcs_connected"] or document["phase"] for document in documents)

    def _parse_documents(self) -> dict[int, ProxyStatus]:
        return {number: json.loads(raw) for number, raw in sorted(self._documents.items())}

    def has_synced(self) -> bool:
        return self._has_synced

    def is_healthy(self) -> bool:
        """Require all answers, because only a worker that has clients notices an unreachable primary."""
        return bool(self._health) and all(is_healthy for is_healthy, _ in self._health)

    def is_serving(self) -> bool:
        return any(is_serving for _, is_serving in self._health)

    def status(self) -> ProxyStatus:
        documents = self._parse_documents()
        late = {number for number, call in self._calls["status"].items() if not call.done()}
        ranked = sorted(documents, key=lambda number: (number in late, -documents[number]["epoch"]))
        newest = documents[ranked[0]]
        parts = [documents[number] for number in ranked if documents[number]["cluster"] == newest["cluster"]]
        status = merge_workers(parts, self._retired.get(newest["cluster"], {}))
        for key in ("phase", "primary", "switchover_target"):
            status[key] = newest[key]
        current = [d for number, d in documents.items() if number not in late and d["phase"] is not None] or [newest]
        status["serving"] = all(document["serving"] for document in current)
        status["dcs_connected"] = all(document["dcs_connected"] for document in current)
        outages_ms = [document.get("dcs_outage_ms") for document in current]
        status["dcs_outage_ms"] = max((outage_ms for outage_ms in outages_ms if outage_ms is not None), default=None)
        status["read_lease_lapse_ms"] = _find_longest_lapse_ms(current)
        # The metrics name only the first databases, so the order must not depend on which worker has used them.
        databases = status["databases"]
        self._database_order |= dict.fromkeys(databases)
        status["databases"] = {name: databases[name] for name in self._database_order if name in databases}
        status["workers"] = [self._describe(slot, documents.get(slot.number)) for slot in self._slots]
        status["findings"] += [_build_finding(slot).to_dict() for slot in self._slots if not self.is_responsive(slot)]
        return status

    def is_responsive(self, slot: WorkerSlot) -> bool:
        heartbeat_s = self._gauges.read(WorkerGauge.HEARTBEAT_MS)[slot.number - 1] / 1000
        return slot.has_started and time.monotonic() - heartbeat_s < WorkerTimeouts.unresponsive_s

    def _describe(self, slot: WorkerSlot, document: ProxyStatus | None) -> WorkerStatus:
        return {
            "number": slot.number,
            "pid": slot.pid,
            "restarts": slot.restarts,
            "clients": 0 if document is None else document["clients"],
            "responsive": self.is_responsive(slot),
        }

    def metrics(self) -> bytes:
        return render_proxy_metrics(self.status(), Policy.from_json(self._policy), self._tls)


def _find_longest_lapse_ms(documents: Sequence[ProxyStatus]) -> int | None:
    """Return the longest lapse of a read lease, or None if a worker does not serve for another reason."""
    lapses_ms = []
    for document in documents:
        lapse_ms = document.get("read_lease_lapse_ms")
        if lapse_ms is not None:
            lapses_ms.append(lapse_ms)
        elif not document["serving"]:
            return None
    return max(lapses_ms, default=None)


def _build_finding(slot: WorkerSlot) -> Finding:
    if slot.has_started:
        message = f"worker {slot.number} does not respond"
        detail = "Its clients are waiting, and the other workers accept new ones."
        hint = f"Check the host's load. `kill -KILL {slot.pid}` replaces the worker and disconnects its clients."
        return Finding("worker_unresponsive", Severity.WARNING, message, detail, hint)
    message = f"worker {slot.number} is not running"
    return Finding(
        "worker_down", Severity.WARNING, message, f"It {slot.problem}.", "Run `journalctl -u holdfast-proxy`."
    )
