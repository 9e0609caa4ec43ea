"""How an index is called, whether there is room for it, and when its build gives way."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from holdfast.config.thresholds import Thresholds
from holdfast.model.node_report import NodeReport
from holdfast.tuning.advisor.types import IndexProposal

INDEX_NAME_PREFIX: Final = "holdfast_"
"""Of the names of all indexes that Holdfast builds: what is left of a build that failed is known by it."""
NAME_BYTES_MAX: Final = 63
"""PostgreSQL manual, "Identifiers and Key Words"."""
BLOCKING_MAX_MS: Final = 1000
"""Who wants the table for himself, and has everybody queue behind him, waits for a build no longer than that."""

_DIGEST_DIGITS = 8
_MEGABYTE = 1024 * 1024


@dataclass(frozen=True, slots=True)
class IndexBuildProgress:
    """How far a build is. ``done`` and ``total`` count blocks, rows or transactions, whatever the phase has."""

    phase: str = "waiting to begin"
    done: int = 0
    total: int = 0
    blocking_ms: int = 0
    """For how long somebody has waited for a lock that keeps writers out, which he does not get because of the
    build."""


def build_index_name(proposal: IndexProposal) -> str:
    """What the index is to be called; the same each time."""
    name = "_".join((INDEX_NAME_PREFIX.rstrip("_"), proposal.table, *proposal.columns))
    if len(name.encode()) <= NAME_BYTES_MAX:
        return name
    digest = hashlib.sha256(name.encode()).hexdigest()[:_DIGEST_DIGITS]
    return name.encode()[: NAME_BYTES_MAX - _DIGEST_DIGITS - 1].decode(errors="ignore") + f"_{digest}"


def should_abort_build(progress: IndexBuildProgress) -> bool:
    """Whether the build is to be given up, because writers queue behind somebody who waits for it."""
    return progress.blocking_ms > BLOCKING_MAX_MS


def check_free_space(
    size_bytes: int, reports: Mapping[str, NodeReport | None], primary: str, thresholds: Thresholds
) -> str | None:
    """Whose disk would be low after the build; None if nobody's, as far as the nodes say what they have.

    Every node gets the index and the log of it; the primary sorts it in temporary files, too.
    """
    needed: Counter[str] = Counter()
    free: dict[str, tuple[int, str]] = {}
    for node, report in reports.items():
        health = report.health if report is not None else None
        if health is None:
            continue
        for space, copies in ((health.data_space, 2 if node == primary else 1), (health.wal_space, 1)):
            if space is not None:
                needed[space.file_system] += copies * size_bytes
                free.setdefault(space.file_system, (space.free_bytes, node))
    for file_system, (free_bytes, node) in free.items():
        if free_bytes - needed[file_system] < thresholds.disk_low_bytes:
            return (
                f"{node} has {free_bytes // _MEGABYTE:,} MB free, and the build takes up to "
                f"{needed[file_system] // _MEGABYTE:,} MB there, which would leave less than "
                f"{thresholds.disk_low_bytes // _MEGABYTE:,} MB"
            )
    return None
