"""Comparison of server load metrics between ramp steps."""

from __future__ import annotations

from dataclasses import asdict, replace
from typing import Final

from holdfast.core.model.node_health import ServerLoad

MARGINS: Final = {"sync_wait_ms": 200.0, "io_wait_percent": 25.0, "cache_miss_percent": 20.0}
"""The increase of each metric that is attributed to sampling noise."""


def find_worsened_metrics(before: ServerLoad, current: ServerLoad) -> frozenset[str]:
    """Return the names of the metrics that rose by more than their margin. Missing values are ignored."""
    pairs = ((name, getattr(before, name), getattr(current, name), margin) for name, margin in MARGINS.items())
    return frozenset(
        name for name, old, new, margin in pairs if old is not None and new is not None and new > old + margin
    )


def merge_load(before: ServerLoad, current: ServerLoad) -> ServerLoad:
    """Return `current`, with missing values taken from `before`."""
    return replace(before, **{name: value for name, value in asdict(current).items() if value is not None})
