"""Checks of the events and of the commands' JSON output while a cluster is slow but complete."""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Final

from holdfast.core.model.event import Event
from holdfast.ha.health_checks import HealthCondition
from holdfast.ha.repair_ladder import REPAIR_EVENT
from holdfast_lab.drill.checks.false_alarms import COMPONENT_CODES
from holdfast_lab.drill.starvation.browser import ConsoleView

_INTERVENTIONS: Final = (
    "postgres.killed",
    "postgres.stopped",
    "walsender.ended",
    "walsender.killed",
    "violation",
    REPAIR_EVENT,
)
_FAILURES: Final = frozenset(HealthCondition) - {
    HealthCondition.CHECK_FAILED,
    HealthCondition.REPLAY_BACKLOG,
    HealthCondition.WAL_RECEIVE_LAG,
}
"""Findings that call a component failed, rather than slow or unknown."""

_OUTAGES: Final = (
    *("host_unreachable", "dead", "unreachable", "hung", "storage_stalled"),
    *("disk_full", "no_primary", "writes_blocked"),
)

Output = Mapping[str, Any]


def find_interventions(events: Iterable[Event]) -> Iterator[str]:
    """Describe each event in which an agent has begun a repair or ended a server process."""
    for event in events:
        if event.kind in _INTERVENTIONS:
            yield f"{event.source} recorded {event.kind} (rule {event.rule}) although its server was working"


def find_console_gaps(view: ConsoleView, primary: str) -> Iterator[str]:
    """Describe each part of the console that lacks data while ``primary`` serves. Data with an age is not a gap."""
    if view.headline in ("", "Connecting", "State unknown") or "has failed" in view.headline:
        yield f'the headline of the console was "{view.headline}"'
    if primary not in view.topology:
        yield "the console did not show the primary"
    for name, text in (("findings", view.findings), ("sessions", view.sessions)):
        # Only a card with data has an age.
        if re.search(r"\bold\b", text) is None or "cannot be shown" in text:
            yield f"the console had no {name}"
    if f"{primary} is not included" in view.sessions:
        yield "the console had no sessions of the primary"


def _check_status(status: Output, primary: str) -> Iterator[str]:
    if not status["running"]:
        yield "the cluster is stopped"
    if status["dcs_reachable"] and status["primary"] != primary:
        yield f"the primary is {status['primary']}"
    if status["primary_lost"] is not None:
        yield f"the primary is lost: {status['primary_lost']}"
    for node in status["nodes"]:
        role = "primary" if node["name"] == primary else "standby"
        if node["role"] not in (role, "unknown"):
            yield f"{node['name']} is {node['role']}"
        for finding in node["findings"]:
            if finding["code"] in _FAILURES:
                yield f"{node['name']}: {finding['message']}"


def _check_diagnosis(diagnosis: Output, primary: str) -> Iterator[str]:
    for problem in diagnosis["findings"]:
        if problem["code"] in (*_OUTAGES, *_FAILURES, *COMPONENT_CODES):
            yield f"{problem['message']} ({problem.get('subject')}: {problem.get('detail')})"


def _check_forecast(forecast: Output, primary: str) -> Iterator[str]:
    if forecast["primary"] != primary:
        yield f"the primary is {forecast['primary']}"
    if forecast["primary_failure"] is not None:
        yield f"the primary is {forecast['primary_failure']}"
    if forecast["on_primary_loss"]["candidate"] is None:
        yield f"no standby can be promoted: {forecast['on_primary_loss']['reason']}"


COMMAND_CHECKS: Final[Mapping[str, Callable[[Output, str], Iterator[str]]]] = {
    "status": _check_status,
    "check now": _check_diagnosis,
    "check failover": _check_forecast,
}
"""For each command, the function that lists the false statements in its output, given the serving primary."""
