"""Settings that an earlier version had. They are ignored, so that an upgrade never keeps a process from starting.

A setting on which a guarantee depends must not be listed here; convert its value instead.
"""

from __future__ import annotations

from collections.abc import Sequence
from fnmatch import fnmatchcase
from typing import Any, Final

RETIRED_FROM_FILES: Final = (
    "thresholds.overload_sessions_percent",
    "timeouts.busy_loop_interval_ms",
    "timeouts.cancel_grace_ms",
    "timeouts.durability_check_interval_ms",
    "timeouts.etcd_start_timeout_ms",
    "timeouts.etcd_stop_timeout_ms",
    "timeouts.fence_timeout_ms",
    "timeouts.limit_check_interval_ms",
    "timeouts.loop_interval_ms",
    "timeouts.max_phase_backoff_ms",
    "timeouts.max_retry_delay_ms",
    "timeouts.min_retry_delay_ms",
    "timeouts.probe_interval_ms",
    "timeouts.quorum_reload_wait_ms",
    "timeouts.slot_check_interval_ms",
    "timeouts.slow_commit_threshold_ms",
    "timeouts.slow_connect_threshold_ms",
    "timeouts.storage_probe_interval_ms",
    "timeouts.switchover_notice_ms",
    "timeouts.walreceiver_exit_timeout_ms",
)
RETIRED_FROM_POLICY: Final = ("adaptive_concurrency", "classes.*.max_yield_ms")


def drop_retired(document: Any, patterns: Sequence[str], prefix: str = "") -> tuple[Any, list[str]]:
    """Return a copy of nested dictionaries without the keys whose dotted names match, and those names."""
    if not isinstance(document, dict):
        return document, []
    kept = {}
    dropped = []
    for key, value in document.items():
        name = f"{prefix}{key}"
        if any(fnmatchcase(name, pattern) for pattern in patterns):
            dropped.append(name)
        else:
            rest, nested = drop_retired(value, patterns, f"{name}.")
            if rest or not nested:  # a section may have existed only for the retired settings
                kept[key] = rest
            dropped += nested
    return kept, dropped
