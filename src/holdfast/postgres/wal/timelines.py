"""Timelines on disk: history files, the placeholders that keep timeline == epoch, and where a log ends."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from holdfast.model.errors import PostgresError
from holdfast.model.lsn import Lsn, TimelineHistory, TimelineSwitch, WalPosition
from holdfast.system.account import OsUser
from holdfast.system.files import sync_directory, write_atomically

_HISTORY_FILE = re.compile(r"\A([0-9A-F]{8})\.history\Z")
_SEGMENT_FILE = re.compile(r"\A[0-9A-F]{24}\Z")
_PLACEHOLDER_MARKER = "# holdfast placeholder"


def build_placeholder(timeline: int) -> str:
    """The content of a placeholder: the same bytes for the same timeline everywhere; PostgreSQL reads a comment."""
    return f"{_PLACEHOLDER_MARKER}: timeline {timeline} is left out, so that timelines are epochs\n"


def format_history_name(timeline: int) -> str:
    """The name of a timeline's history file."""
    return f"{timeline:08X}.history"


def parse_history(text: str) -> TimelineHistory:
    """Read a history file; raises PostgresError for one that is none."""
    switches = []
    for line in text.splitlines():
        fields = line.split(None, 2)
        if not fields or fields[0].startswith("#"):
            continue
        try:
            switches.append(TimelineSwitch(int(fields[0]), Lsn.parse(fields[1])))
        except (ValueError, IndexError) as error:
            raise PostgresError(f"a timeline history file has the line {line!r}") from error
    return tuple(switches)


def read_history(wal_dir: Path, timeline: int) -> TimelineHistory | None:
    """The history of a timeline; None if the file is absent or a placeholder. Timeline 1 has an empty one."""
    if timeline == 1:
        return ()
    try:
        text = (wal_dir / format_history_name(timeline)).read_text()
    except OSError:
        return None
    return None if text.startswith(_PLACEHOLDER_MARKER) else parse_history(text)


def list_timelines(wal_dir: Path) -> list[int]:
    """All timelines that have a history file, placeholders too, in ascending order."""
    matches = (_HISTORY_FILE.match(name) for name in os.listdir(wal_dir))
    return sorted(int(match[1], 16) for match in matches if match)


def write_placeholders(wal_dir: Path, epoch: int, owner: OsUser | None, *, archived: bool) -> list[int]:
    """Fill every gap below ``epoch``, so that PostgreSQL picks it; durable. Returns the timelines filled.

    A clone has only the current history file: those of its ancestors are derived from it, and all other gaps get
    placeholders. ``archived`` queues the timelines that this promotion skips for the archiver, which takes history
    files first and in ascending order. Older ones were queued by earlier promotions.
    Raises PostgresError if ``epoch`` or a later timeline is there already.
    """
    existing = list_timelines(wal_dir)
    newest = existing[-1] if existing else 1  # the first one has no history file
    if newest >= epoch:
        raise PostgresError(f"cannot promote to epoch {epoch}: timeline {newest} exists already in {wal_dir}")
    current = next((t for t in reversed(existing) if not is_placeholder(wal_dir, t)), 1)
    ancestors = _derive_ancestors((wal_dir / format_history_name(current)).read_bytes()) if current > 1 else {}
    missing = [t for t in range(2, epoch) if t not in existing or (t in ancestors and is_placeholder(wal_dir, t))]
    for timeline in missing:
        content = ancestors.get(timeline) or build_placeholder(timeline)
        write_atomically(wal_dir / format_history_name(timeline), content, owner, synced=True)
        if archived and timeline > current:
            write_atomically(
                wal_dir / "archive_status" / f"{format_history_name(timeline)}.ready", b"", owner, synced=True
            )
    if missing:
        sync_directory(wal_dir)
    return missing


def _derive_ancestors(history: bytes) -> dict[int, bytes]:
    """Return the exact history files of a timeline's ancestors.

    PostgreSQL writes a history file as the parent's file, a newline, and an entry that names the parent.
    """
    return {int(entry[1]): history[: entry.start()] for entry in re.finditer(rb"\n(\d+)\t", history)}


def remove_histories_above(wal_dir: Path, timeline: int) -> list[int]:
    """Remove the history files above ``timeline``; a later upstream sends the real ones again. Returns which."""
    removed = [t for t in list_timelines(wal_dir) if t > timeline]
    for removed_timeline in removed:
        name = format_history_name(removed_timeline)
        (wal_dir / name).unlink(missing_ok=True)
        for state in ("ready", "done"):
            (wal_dir / "archive_status" / f"{name}.{state}").unlink(missing_ok=True)
    if removed:
        sync_directory(wal_dir)
    return removed


def is_placeholder(wal_dir: Path, timeline: int) -> bool:
    """Whether the history file of ``timeline`` is a placeholder."""
    try:
        return (wal_dir / format_history_name(timeline)).read_text().startswith(_PLACEHOLDER_MARKER)
    except OSError:
        return False


def format_segment_name(timeline: int, lsn: int, segment_bytes: int) -> str:
    """The name of the segment file that holds byte ``lsn``."""
    number, per_id = lsn // segment_bytes, 0x1_0000_0000 // segment_bytes
    return f"{timeline:08X}{number // per_id:08X}{number % per_id:08X}"


def find_segment_timelines(names: Iterable[str], lsn: int, segment_bytes: int) -> list[int]:
    """The timelines, newest first, that have a segment file for byte ``lsn``."""
    suffix = format_segment_name(0, lsn, segment_bytes)[8:]
    return sorted((int(n[:8], 16) for n in names if n[8:] == suffix and _SEGMENT_FILE.match(n)), reverse=True)


def find_timeline_at(lsn: Lsn, timeline: int, history: TimelineHistory) -> int:
    """The timeline that wrote the byte before ``lsn``, in the log of ``timeline``.

    A standby that has just begun to receive a new timeline gets its segment from the start, long before the fork;
    it is on the new timeline only once it has a byte beyond the fork.
    """
    for switch in history:
        if lsn <= switch.switch_lsn:
            return switch.timeline
    return timeline


def locate_lsn(wal_dir: Path, lsn: Lsn, segment_bytes: int) -> tuple[WalPosition, TimelineHistory]:
    """The position of a log that ends at ``lsn``, with its timeline's history; raises PostgresError if untellable."""
    names = os.listdir(wal_dir)
    for timeline in find_segment_timelines(names, max(lsn - 1, 0), segment_bytes):
        history = read_history(wal_dir, timeline)
        if history is None:
            continue
        end_timeline = find_timeline_at(lsn, timeline, history)
        return WalPosition(end_timeline, lsn), truncate_history(end_timeline, history)
    raise PostgresError(f"no segment in {wal_dir} holds the end of the log, {lsn}")


def truncate_history(timeline: int, history: TimelineHistory) -> TimelineHistory:
    """The part of a history that lies before ``timeline``."""
    return tuple(s for s in history if s.timeline < timeline)


@dataclass(frozen=True, slots=True)
class DivergencePoint:
    """The start of divergent WAL: the local ``timeline`` differs from the source from ``lsn`` on."""

    timeline: int
    lsn: Lsn


def find_divergence_point(
    local_end: WalPosition, local_history: TimelineHistory, timeline: int, history: TimelineHistory
) -> DivergencePoint:
    """Return where the local WAL, which must have diverged, leaves ``history``. Raises PostgresError."""
    source_switches = {s.timeline: s.switch_lsn for s in history}
    if local_end.timeline in source_switches:
        return DivergencePoint(local_end.timeline, source_switches[local_end.timeline])
    for switch in reversed(local_history):
        if switch.timeline in source_switches:
            return DivergencePoint(local_end.timeline, min(switch.switch_lsn, source_switches[switch.timeline]))
        if switch.timeline == timeline:
            return DivergencePoint(local_end.timeline, switch.switch_lsn)
    raise PostgresError(f"timelines {local_end.timeline} and {timeline} have no common ancestor")
