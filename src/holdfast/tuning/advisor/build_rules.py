"""Rules for index builds: naming, free space, and when to abort."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from holdfast.model.node_health import DiskSpace
from holdfast.model.node_report import NodeReport
from holdfast.tuning.advisor.types import IndexProposal

INDEX_NAME_PREFIX: Final = "holdfast_"
"""Prefix of all indexes that Holdfast builds. It identifies the invalid indexes left by failed builds."""
NAME_BYTES_MAX: Final = 63
"""PostgreSQL manual, "Identifiers and Key Words"."""
BLOCKING_MAX_MS: Final = 1000
"""Maximum time for which a build may block a lock request that writers would queue behind."""

_DIGEST_DIGITS = 8
_MEGABYTE = 1024 * 1024


@dataclass(frozen=True, slots=True)
class IndexBuildProgress:
    """Progress of a build. ``done`` and ``total`` count blocks, rows or transactions, depending on the phase."""

    phase: str = "waiting to begin"
    done: int = 0
    total: int = 0
    blocking_ms: int = 0
    """Time for which the build has blocked a request for a lock that conflicts with writes."""


def build_index_name(proposal: IndexProposal) -> str:
    """Return a deterministic name, shortened with a hash if it exceeds the identifier limit."""
    name = "_".join((INDEX_NAME_PREFIX.rstrip("_"), proposal.table, *proposal.columns))
    if len(name.encode()) <= NAME_BYTES_MAX:
        return name
    digest = hashlib.sha256(name.encode()).hexdigest()[:_DIGEST_DIGITS]
    return name.encode()[: NAME_BYTES_MAX - _DIGEST_DIGITS - 1].decode(errors="ignore") + f"_{digest}"


def should_abort_build(progress: IndexBuildProgress) -> bool:
    return progress.blocking_ms > BLOCKING_MAX_MS


def check_free_space(size_bytes: int, reports: Mapping[str, NodeReport | None], primary: str) -> str | None:
    """Return a message if the build would leave a node low on disk space, else None. Unreported nodes are ignored.

    Every node stores the index and its WAL. The primary also needs temporary files for sorting.
    """
    needed: Counter[str] = Counter()
    free: list[tuple[str, DiskSpace, int]] = []
    for node, report in reports.items():
        if report is None or (health := report.health) is None:
            continue
        for space, copies in ((health.data_space, 2 if node == primary else 1), (health.wal_space, 1)):
            if space is not None:
                needed[space.file_system] += copies * size_bytes
                free.append((node, space, report.disk_low_bytes))
    for node, space, low_bytes in free:
        if space.free_bytes - needed[space.file_system] < low_bytes:
            return (
                f"{node} has {space.free_bytes // _MEGABYTE:,} MB free, and the build needs up to "
                f"{needed[space.file_system] // _MEGABYTE:,} MB there, which would leave less than "
                f"{low_bytes // _MEGABYTE:,} MB (thresholds.disk_low_bytes)"
            )
    return None
