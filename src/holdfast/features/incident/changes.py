"""Configuration changes before an incident, without values that may contain secrets."""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from holdfast.cluster.failover_history import FailoverHistory, flatten_settings, format_event
from holdfast.core.model.cluster_config import ConfigChange
from holdfast.core.model.event import Event

CHANGES_PERIOD_H: Final = 24
_CATEGORIES: Final = {
    "policy.changed": "policy",
    "config.changed": "PostgreSQL",
    "config.restored": "PostgreSQL",
    "membership.requested": "membership",
    "membership.changed": "membership",
    "region.added": "membership",
    "region.removed": "membership",
    "restart.requested": "restart",
    "cluster.started": "restart",
    "cluster.stopped": "restart",
    "roles.changed": "PostgreSQL",
    "database.changed": "PostgreSQL",
    "index.built": "index",
    "index.failed": "index",
    "postgres.adopted": "external",
    "objects.restored": "external",
    "role.restored": "external",
    "durability.weakened": "external",
    "hba_edited": "external",
}
"""The kinds of events, and codes of findings, that are listed. An external change was made outside Holdfast."""
_SECRET_PARAMETER: Final = re.compile(r"(?!pg_stat_statements\.|auto_explain\.).*(\.|_command$|_conninfo$)", re.I)
"""Shell commands, connection strings, and parameters of applications and extensions, whose meaning is unknown."""
_HBA_OPTIONS: Final = re.compile(r"\s*#.*|\s\S*=.*", re.DOTALL)


@dataclass(frozen=True, slots=True)
class RecentChange:
    """One change. ``at_ms`` is Unix time; ``author`` is None if no operator is recorded."""

    at_ms: float
    category: str
    author: str | None
    description: str


def list_recent_changes(
    history: FailoverHistory, events: Sequence[Event], config_history: Sequence[ConfigChange]
) -> tuple[RecentChange, ...]:
    """Return the changes from `CHANGES_PERIOD_H` before the incident until its election, newest first."""
    since_ms = history.began_at_ms - CHANGES_PERIOD_H * 3_600_000
    until_ms = history.began_at_ms + (history.opened_ms or 0)
    recent = [e for e in events if _get_key(e) in _CATEGORIES and since_ms <= e.time_ms <= until_ms]
    return tuple(
        RecentChange(e.time_ms, _CATEGORIES[_get_key(e)], str(e.detail.get("author", "")) or None, text)
        for e in sorted(recent, key=lambda e: e.sort_key, reverse=True)
        for text in _describe(e, config_history)
    )


def _get_key(event: Event) -> str:
    return str(event.detail.get("code")) if event.kind == "health.raised" else event.kind


def _describe(event: Event, config_history: Sequence[ConfigChange]) -> list[str]:
    changes = event.detail.get("changes")
    if event.kind == "policy.changed" and isinstance(changes, dict):
        previous = event.detail.get("previous")
        old = dict(flatten_settings(previous)) if isinstance(previous, dict) else {}
        return [f"{name}: {old.get(name, '(not recorded)')} -> {value}" for name, value in flatten_settings(changes)]
    if event.kind == "config.changed":
        stored = [d for c in config_history if c.version == event.detail.get("version") for d in c.differences]
        return [*map(_hide_secrets, stored)] or [f"{event.detail.get('names')} (values not available)"]
    if event.kind == "health.raised":
        return [f"{event.source}: {str(event.detail.get('message')).partition('. ')[0]}"]
    anonymous = Event(event.at_ms, "", event.kind, 0, None, {k: v for k, v in event.detail.items() if k != "author"})
    return [format_event(anonymous) if "author" in event.detail else f"{event.source} {format_event(event)}"]


def _hide_secrets(difference: str) -> str:
    if difference.startswith("HBA rule"):
        return _HBA_OPTIONS.sub(" (options not shown)", difference)
    name = difference.partition(":")[0]
    return f"{name}: changed (values not shown)" if _SECRET_PARAMETER.match(name) else difference
