"""Collection of findings and the console's data with the commands' operations.

An agent's background process uses `LocalCollector`. When this module is run as a program, the first line of standard
input holds the `ClientSettings`. Each further line is ``KEY TOPOLOGY``, and is answered, in any order, by
``KEY ok DATA`` or ``KEY error MESSAGE``. All values are JSON. The process exits at the end of its input.

A collector has the operator token, so a section must return nothing that needs more than the read-only right.
"""

from __future__ import annotations

import asyncio
import copy
import json
import sys
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import asdict
from functools import partial
from typing import Any, Final

from holdfast.api.client import ClusterClient
from holdfast.api.collector import Result, encode_client_settings
from holdfast.api.proxy_status import ProxyResponse, query_proxies
from holdfast.cluster.failover_check import estimate_rto, forecast_failover
from holdfast.cluster.failover_history import FailoverHistory, find_last_failover
from holdfast.cluster.status import read_status
from holdfast.core.config.settings import ClientSettings, NodeSettings
from holdfast.core.config.timeouts import CONSOLE_SECTION_TIMEOUT_S, SCHEDULED_CHECKS_TIMEOUT_S, STATUS_WAIT_S
from holdfast.core.model.dcs_keys import PROXY_SOURCE_PREFIX
from holdfast.core.model.errors import HoldfastError
from holdfast.core.model.event import Event
from holdfast.core.model.topology import ClusterTopology
from holdfast.features.cdc.operations import list_slots_at_risk
from holdfast.features.console.etcd_members import read_etcd_members
from holdfast.features.console.sessions import LatestSessions
from holdfast.features.incident.operations import read_incident_log
from holdfast.features.monitoring.activity.operations import read_activity, read_activity_before
from holdfast.features.monitoring.checks.operations import collect_findings, run_scheduled_checks
from holdfast.features.monitoring.statements.operations import read_statements
from holdfast.features.monitoring.statements.types import StatementOrder
from holdfast.features.slo.operations import read_slo_report
from holdfast.system.logging_setup import configure_quiet_logs
from holdfast.system.resolver import ResolvingLoop
from holdfast.system.tasks import cancel_and_wait
from holdfast.system.waiting import Wait

MAX_ROWS: Final = 10


async def _read_status(cluster: ClusterClient) -> object:
    return (await read_status(cluster)).to_dict()


async def _read_traffic(cluster: ClusterClient) -> object:
    return [_summarize_proxy(response) for response in await query_proxies(cluster)]


def _summarize_proxy(response: ProxyResponse) -> dict[str, Any]:
    """Return a proxy's state, and the restrictions of its read-write port after a promotion."""
    summary: dict[str, Any] = {"name": response.proxy.name, "problem": response.problem}
    if (status := response.status) is not None:
        summary |= {"serving": status["serving"], "clients": status["clients"], "held": sum(status["held"].values())}
        summary["virtual_address"] = status.get("virtual_address")
        summary["admission"] = status["admission"].get("write")
    return summary


async def _read_readiness(cluster: ClusterClient) -> object:
    forecast, slots = await asyncio.gather(forecast_failover(cluster), list_slots_at_risk(cluster))
    return forecast.to_dict() | {"slots_not_ready": slots}


async def _read_queries(cluster: ClusterClient) -> object:
    return asdict(await read_statements(cluster, order=StatementOrder.TOTAL_TIME, limit=MAX_ROWS))


async def _read_findings(cluster: ClusterClient) -> object:
    _, report = await collect_findings(cluster)
    return report.to_dict()


async def _run_scheduled_checks(cluster: ClusterClient) -> object:
    return asdict(await run_scheduled_checks(cluster))


async def _read_slo(cluster: ClusterClient) -> object:
    return asdict(await read_slo_report(cluster))


async def _read_incidents(cluster: ClusterClient) -> object:
    log = await read_incident_log(cluster)
    rto = estimate_rto(find_last_failover(log.events))
    newest = [
        {
            "number": incident.number,
            "began_at_ms": incident.history.began_at_ms,
            "outage_ms": incident.outage_ms,
            "summary": incident.summary,
        }
        for incident in reversed(log.incidents[-MAX_ROWS:])
    ]
    return {
        "newest": newest,
        "changes": [_describe_change(incident.history) for incident in log.incidents],
        "complete_since_ms": _find_start_ms(log.events) if log.from_dcs else None,
        "count": len(log.incidents),
        "rto": rto and asdict(rto),
    }


def _describe_change(history: FailoverHistory) -> dict[str, object]:
    kind = "switchover" if history.switchover else "failover"
    primary = history.new_primary
    if primary is None:
        kind = f"unfinished {kind}"
    elif primary == history.old_primary:
        kind = f"re-election of {primary}"
        primary = None
    return {"at_ms": history.began_at_ms + (history.opened_ms or 0), "kind": kind, "primary": primary}


def _find_start_ms(events: Sequence[Event]) -> float | None:
    """Return the Unix time before which the event log may have been trimmed or lost, or None if it is empty."""
    if any(event.kind == "cluster.created" for event in events):
        return 0
    # The proxies' events are trimmed separately.
    return min((event.time_ms for event in events if not event.source.startswith(PROXY_SOURCE_PREFIX)), default=None)


async def _render_report(cluster: ClusterClient, number: int) -> object:
    from holdfast.features.incident.report import render_incident_html

    log = await read_incident_log(cluster, with_config=False)  # `GET /config` needs the operator right
    incident = log.get_incident(number)
    activity = await read_activity_before(cluster, incident.history)
    return render_incident_html(incident, log.cluster, log.get_lost_reports(incident), log.objectives, activity)


async def _read_activity(cluster: ClusterClient, since_s: int, until_s: int) -> object:
    return asdict(await read_activity(cluster, since_s, until_s))


SECTIONS: Final[dict[str, Callable[..., Awaitable[object]]]] = {
    "status": _read_status,
    "traffic": _read_traffic,
    "etcd": read_etcd_members,
    "readiness": _read_readiness,
    "queries": _read_queries,
    "scheduled": _run_scheduled_checks,
    "findings": _read_findings,
    "slo": _read_slo,
    "incidents": _read_incidents,
    "report": _render_report,
    "activity": _read_activity,
    "sessions": LatestSessions().read,
}


async def _answer(cluster: ClusterClient, key: str, deliver: Callable[[str, str, str], None]) -> None:
    """Deliver the answer. An unexpected exception is answered too, and asyncio then logs it."""
    name, *arguments = key.split("/")
    timeout_s = SCHEDULED_CHECKS_TIMEOUT_S if name == "scheduled" else CONSOLE_SECTION_TIMEOUT_S
    if name not in ("scheduled", "sessions"):  # in these, a slow source delays nothing that a viewer sees
        cluster.wait_limit_s = STATUS_WAIT_S
    status = "error"
    value = json.dumps("an internal error occurred: see the agent's log")
    try:
        async with Wait(timeout_s):
            data = await SECTIONS[name](cluster, *map(int, arguments))
        value = json.dumps(data, allow_nan=False)
        status = "ok"
    except (HoldfastError, TimeoutError) as error:
        value = json.dumps(str(error) or f"timed out after {timeout_s:g} s")
    finally:
        deliver(key, status, value)


def _select_members(shared: ClusterClient, topology: ClusterTopology) -> ClusterClient:
    """Return a client with the connections of ``shared``, whose members do not change during an operation."""
    shared.dcs(), shared.http()  # opened now, so that the copies share them
    cluster = copy.copy(shared)
    cluster.topology = topology
    return cluster


class LocalCollector:
    """A `SectionSource` that works in the calling process, which must not be one with an HA loop."""

    def __init__(self, settings: NodeSettings) -> None:
        self._settings = settings
        self._shared: ClusterClient | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self.pending: dict[str, asyncio.Future[Result]] = {}

    def request(self, key: str, topology: ClusterTopology) -> asyncio.Future[Result]:
        if key not in self.pending:
            self.pending[key] = asyncio.get_running_loop().create_future()
            self._tasks.add(task := asyncio.create_task(self._collect(key, topology)))
            task.add_done_callback(self._tasks.discard)
        return self.pending[key]

    async def _collect(self, key: str, topology: ClusterTopology) -> None:
        try:
            if self._shared is None:
                self._shared = ClusterClient(ClientSettings.model_validate_json(encode_client_settings(self._settings)))
            cluster = _select_members(self._shared, topology)
        except (HoldfastError, ValueError) as error:  # for example, a certificate is being replaced
            self._deliver(key, "error", json.dumps(str(error)))
        else:
            await _answer(cluster, key, self._deliver)

    def _deliver(self, key: str, status: str, value: str) -> None:
        self.pending.pop(key).set_result((status == "ok", value.encode()))

    async def close(self) -> None:
        await cancel_and_wait(*self._tasks)
        self.pending.clear()
        if self._shared is not None:
            await self._shared.close()
            self._shared = None


async def _serve() -> None:
    reader = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    shared = ClusterClient(ClientSettings.model_validate_json(await reader.readline()))
    tasks = set[asyncio.Task[None]]()
    while (line := await reader.readline()).endswith(b"\n"):
        key, topology = line.split(b" ", 1)
        cluster = _select_members(shared, ClusterTopology.from_json(topology))
        tasks.add(task := asyncio.create_task(_answer(cluster, key.decode(), partial(print, flush=True))))
        task.add_done_callback(tasks.discard)
    for task in tasks:
        task.cancel()
    await shared.close()


if __name__ == "__main__":
    configure_quiet_logs()  # by default, logs go to standard output
    with asyncio.Runner(loop_factory=ResolvingLoop) as runner:
        runner.run(_serve())
