"""Combination of the workers' ``/status`` documents into that of the service.

By default, numbers are added, a flag is set if any worker has set it, lists are united, and texts are those of the
first worker. The tables have the exceptions, by a value's path; ``*`` matches any key.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from typing import Any, Final, cast

from holdfast.core.model.proxy_status import ProxyStatus

_Path = tuple[str, ...]
_Merge = Callable[[list[Any]], Any]


def _take_first(values: list[Any]) -> Any:
    return values[0]


def _add_canary_counts(lists: list[Any]) -> list[list[Any]]:
    totals = Counter[tuple[Any, ...]]()
    for rows in lists:
        totals.update({tuple(row[:-1]): row[-1] for row in rows})
    return [[*key, count] for key, count in totals.items()]


_RULES: Final[Mapping[str, _Merge]] = {
    "epoch": max,
    "open_files": _take_first,
    "virtual_address": _take_first,
    "latency.bounds_s": _take_first,
    "latency.ports.*.*.counts": lambda lists: [sum(counts) for counts in zip(*lists, strict=True)],
    "client_errors.errors.age_s": max,
    "client_errors.errors.example": max,
    "pools.*.size": max,
    "pools.*.use_percent": lambda percents: min(100, sum(percents)),
    "breakers.state": lambda states: max(states, key=lambda state: state != "closed"),
    "breakers.failures": max,
    "breakers.since_ms": max,
    "quarantine.limit": max,
    "throttling.cpus": max,
    "throttling.limits.cost_ms": max,
    "replication.held_ms": max,
    "reads.standbys.lag_ms": max,
    "reads.standbys.exclusions": max,
    "canary.series": "+".join,
    "canary.share_percent": max,
    "canary.counts": _add_canary_counts,
    "admission.*.limit": min,
    "admission.write.baseline": max,
    "admission.*.baseline_ms": max,
    "admission.*.shed.epoch": max,
    "admission.*.shed.since_ms": min,
    "admission.*.shed.min_duration_s": max,
    "admission.*.ramp": lambda ramps: min(ramps, key=lambda ramp: ramp["limit"]),
}

_IDENTITIES: Final = {
    "pools.*": ("user", "database", "class"),
    "client_errors.errors": ("database", "sqlstate", "is_login"),
    "breakers": ("node", "epoch"),
    "quarantine": ("id",),
    "throttling.limits": ("port", "query", "class", "rule"),
    "reads.standbys": ("node",),
}
"""The lists whose items are combined, and the fields that identify an item."""

_CUMULATIVE: Final = (
    "unauthenticated.evicted", "slo.requests", "slo.bad_requests", "databases", "counters", "latency",
    "tracing.rate_limited", "throttling.requeues", "throttling.burst_waits", "breakers_opened", "stale_results.*.hits",
    "reads.on_standbys", "reads.on_primary_not_replayed", "reads.on_primary_no_standby", "reads.on_primary_busy",
    "reads.retried_on_primary", "reads.waited", "reads.wait_timeouts", "reads.samples",
    "commit_tracking.commits", "commit_tracking.resolved_committed", "commit_tracking.resolved_aborted",
    "transaction_replay.replayed", "transaction_replay.mismatched", "transaction_replay.abandoned",
    "transaction_replay.ineligible", "client_errors.totals",
)  # fmt: skip
"""The counters, which must not decrease when a worker exits."""


def merge_workers(documents: Sequence[ProxyStatus], exited: Mapping[str, object]) -> ProxyStatus:
    """Combine at least one worker's document with the counters of the workers that have ``exited``."""
    return cast(ProxyStatus, merge_status([*documents, exited]))


def merge_status(documents: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Combine at least one document, or results of `extract_counters`."""
    return dict(_merge(list(documents), ()))


def extract_counters(document: Mapping[str, Any], path: _Path = ()) -> dict[str, Any]:
    """Return the part of a worker's document that remains in the service's after the worker has exited."""
    kept = {}
    for key, value in document.items():
        if any(_matches(pattern, (*path, key)) for pattern in _CUMULATIVE):
            kept[key] = value
        elif isinstance(value, dict) and (counters := extract_counters(value, (*path, key))):
            kept[key] = counters
    return kept


def _matches(pattern: str, path: _Path) -> bool:
    parts = pattern.split(".")
    return len(parts) == len(path) and all(part in ("*", key) for part, key in zip(parts, path, strict=True))


@lru_cache(maxsize=8192)
def _find_pattern(path: _Path) -> str:
    return next((pattern for pattern in (*_RULES, *_IDENTITIES) if _matches(pattern, path)), "")


def _merge(values: list[Any], path: _Path) -> Any:
    values = [value for value in values if value is not None]
    if len(values) < 2:
        return values[0] if values else None
    pattern = _find_pattern(path)
    if pattern in _RULES:
        return _RULES[pattern](values)
    if pattern in _IDENTITIES and isinstance(values[0], list):
        return _merge_items(values, _IDENTITIES[pattern], path)
    match values[0]:
        case dict():
            keys = dict.fromkeys(key for value in values for key in value)
            return {key: _merge([value.get(key) for value in values], (*path, key)) for key in keys}
        case bool():
            return any(values)
        case int() | float():
            return sum(values)
        case list():
            return list({repr(item): item for items in values for item in items}.values())
        case _:
            return values[0]


def _merge_items(lists: list[Any], fields: Sequence[str], path: _Path) -> list[Any]:
    groups: dict[tuple[Any, ...], list[Any]] = {}
    for items in lists:
        seen = Counter[tuple[Any, ...]]()  # pools that differ only in startup parameters stay separate
        for item in items:
            identity = tuple(item[name] for name in fields)
            seen[identity] += 1
            groups.setdefault((identity, seen[identity]), []).append(item)
    return [{**_merge(items, path), **{n: items[0][n] for n in fields}} for items in groups.values()]
