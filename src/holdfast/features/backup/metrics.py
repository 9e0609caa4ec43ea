"""Metrics of the backups, which the primary's agent serves."""

from typing import Final

from holdfast.api.monitoring.exposition import Metric, Samples, ms_to_seconds
from holdfast.features.backup.summary import BackupSummary


def _sample_backup_times(summary: BackupSummary) -> Samples:
    entries = {"physical": summary.newest, "full": summary.newest_full, "logical": summary.newest_logical}
    return [(name, entry.backup.finished_ms / 1000) for name, entry in entries.items() if entry is not None]


def _sample_test_time(summary: BackupSummary) -> Samples:
    entry = summary.last_tested
    test = None if entry is None else entry.verification
    return [] if test is None else [("failed" if test.error else "verified", test.finished_ms / 1000)]


BACKUP_METRICS: Final[tuple[Metric[BackupSummary], ...]] = (
    Metric(
        "holdfast_backup_timestamp_seconds",
        "Unix time at which the newest `physical`, `full` or `logical` backup ended.",
        ("type",),
        _sample_backup_times,
    ),
    Metric(
        "holdfast_backup_test_timestamp_seconds",
        "Unix time of the last test restore, whose result is `verified` or `failed`.",
        ("result",),
        _sample_test_time,
    ),
    Metric(
        "holdfast_backup_restore_duration_seconds",
        "Duration of the last successful test restore, without its checks.",
        (),
        lambda summary: [(ms_to_seconds(summary.restore_duration_ms),)],
    ),
    Metric(
        "holdfast_backup_window_start_timestamp_seconds",
        "Unix time at which the newest recoverable window starts.",
        (),
        lambda summary: [(window.start_ms / 1000,) for window in summary.windows[-1:]],
    ),
)
