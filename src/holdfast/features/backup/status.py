"""The backups and the delayed standbys in ``holdfast status``."""

import time
from collections.abc import Iterator

from holdfast.cluster.status import ClusterStatus, StatusPart
from holdfast.core.model.formatting import format_bytes, format_duration
from holdfast.features.backup.dcs_records import read_backup_status
from holdfast.features.backup.summary import BackupStatus, WindowBounds


def format_window(window: WindowBounds) -> str:
    from holdfast.cli.output import format_timestamp  # the background process does not need Click

    end = f"LSN {window.end_lsn}" if window.end_ms is None else format_timestamp(max(window.start_ms, window.end_ms))
    gap = "" if window.missing_segment is None else f", where {window.missing_segment} is missing or damaged"
    return f"from {format_timestamp(window.start_ms)} to {end}{gap}"


def _format_backups(status: ClusterStatus) -> Iterator[str]:
    backups: BackupStatus | None = status.feature_values.get("backups")
    if backups is None:
        return
    yield from _format_repository(status, backups, "")
    if backups.second is not None:
        yield from (f"repository 2: {line}" for line in _format_repository(status, backups.second, " --repo 2"))


def _format_repository(status: ClusterStatus, backups: BackupStatus, option: str) -> Iterator[str]:
    from holdfast.cli.output import expand_commands, format_timestamp

    if backups.newest is None and status.region is not None and status.region.role != "primary":
        yield f"none here: backups are taken in region {status.region.peer}"
    elif backups.newest is None:
        yield expand_commands(f"none: run `holdfast backup create{option}`")
    else:
        record = backups.newest.backup
        yield f"newest: {record.label} ({record.kind}, {format_timestamp(record.finished_ms)}), {backups.newest.state}"
        yield from (f"recoverable {format_window(window)}" for window in backups.windows)
        if not backups.windows and backups.newest.is_physical:
            yield expand_commands(f"NOT RECOVERABLE: see `holdfast backup list{option}`")
    if backups.archive_lag_bytes is not None:
        age = "" if backups.archive_lag_ms is None else f", {format_duration(backups.archive_lag_ms)}"
        yield f"archive lag: {format_bytes(backups.archive_lag_bytes)}{age}"
    if backups.restore_duration_ms is not None:
        yield f"the last successful test restore took {format_duration(backups.restore_duration_ms)}"
    yield from (f"running: {job}" for job in backups.jobs)


def _format_delayed_standbys(status: ClusterStatus) -> Iterator[str]:
    for node in status.nodes:
        if (standby := node.delayed_standby) is not None:
            position = "" if standby.lsn is None else f", at {standby.lsn}"
            age = "" if standby.commit_ms is None else f", {time.time() - standby.commit_ms / 1000:,.0f} s behind"
            yield f"on {node.name} (delay {standby.delay_s:,} s): {standby.state}{position}{age}"


STATUS = StatusPart(
    readers={"backups": read_backup_status},
    sections={"backups": _format_backups},
    late_sections={"delayed": _format_delayed_standbys},
)
