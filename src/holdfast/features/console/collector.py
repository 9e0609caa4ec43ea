"""The sections of the console's data. A witness runs this module as a program (`holdfast.api.collector`).

A collector has the operator token, so a section must return nothing that needs more than the read-only right.
"""

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from typing import Any, Final

from holdfast.api.client import ClusterClient
from holdfast.api.collector import Section, serve_sections
from holdfast.api.proxy_status import ProxyResponse, query_proxies
from holdfast.cluster.failover_check import estimate_rto, forecast_failover, list_slots_at_risk
from holdfast.cluster.failover_history import FailoverHistory, find_last_failover
from holdfast.cluster.health import read_health
from holdfast.cluster.status import read_status
from holdfast.core.model.dcs_keys import PROXY_SOURCE_PREFIX
from holdfast.core.model.event import Event
from holdfast.features.console.etcd_members import read_etcd_members
from holdfast.features.console.sessions import LatestSessions
from holdfast.features.incident.operations import read_incident_log, render_report
from holdfast.features.monitoring.operations import read_activity
from holdfast.features.slo.operations import read_slo_report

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


async def _read_findings(cluster: ClusterClient) -> object:
    _, report = await read_health(cluster)
    return report.to_dict()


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
    log = await read_incident_log(cluster, with_config=False)  # `GET /config` needs the operator right
    return await render_report(cluster, log, log.get_incident(number))


async def _read_activity(cluster: ClusterClient, since_s: int, until_s: int) -> object:
    return asdict(await read_activity(cluster, since_s, until_s))


SECTIONS: Final[Mapping[str, Section]] = {
    "status": Section(_read_status),
    "traffic": Section(_read_traffic),
    "etcd": Section(read_etcd_members),
    "readiness": Section(_read_readiness),
    "findings": Section(_read_findings),
    "slo": Section(_read_slo),
    "incidents": Section(_read_incidents),
    "report": Section(_render_report),
    "activity": Section(_read_activity),
    "sessions": Section(LatestSessions().read, waits_for_slow_sources=True),
}

if __name__ == "__main__":
    serve_sections(SECTIONS)
