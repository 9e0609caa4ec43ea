"""Timeline history files and WAL segment names.

A promotion must create the timeline whose ID equals the epoch. PostgreSQL picks the first unused ID, so skipped IDs get
*placeholder* history files.
"""

import os
import re
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from holdfast.core.model.errors import PostgresError
from holdfast.core.model.lsn import Lsn, TimelineHistory, TimelineSwitch, WalPosition
from holdfast.system.account import OsUser
from holdfast.system.files import sync_directory, write_atomically, write_durably

_HISTORY_FILE = re.compile(r"\A([0-9A-F]{8})\.history\Z")
_SEGMENT_FILE = re.compile(r"\A[0-9A-F]{24}\Z")
_PLACEHOLDER_MARKER = "# holdfast placeholder"
UPGRADE_REASON = "major upgrade"
"""The reason in a history file for a timeline that pg_upgrade began. No WAL leads across that switch."""


def build_placeholder(timeline: int) -> str:
    """Return a placeholder, which is only a comment. It must be identical on all nodes, since they share an archive."""
    return f"{_PLACEHOLDER_MARKER}: timeline {timeline} is left out, so that timelines are epochs\n"


def format_history_name(timeline: int) -> str:
    return f"{timeline:08X}.history"


def parse_history(text: str) -> TimelineHistory:
    """Parse a history file. Raises `PostgresError` if it is malformed."""
    switches = []
    for line in text.split("\n"):  # the name of a restore point can contain other line boundaries
        fields = line.split(None, 2)
        if not fields or fields[0].startswith("#"):
            continue
        try:
            switches.append(TimelineSwitch(int(fields[0]), Lsn.parse(fields[1])))
        except (ValueError, IndexError) as error:
            raise PostgresError(f"invalid line in timeline history file: {line!r}") from error
    return tuple(switches)


def read_history(wal_dir: Path, timeline: int) -> TimelineHistory | None:
    """Return a timeline's history, or None if its file is missing or a placeholder."""
    if timeline == 1:
        return ()
    try:
        text = (wal_dir / format_history_name(timeline)).read_text(errors="replace")
    except OSError:
        return None
    return None if text.startswith(_PLACEHOLDER_MARKER) else parse_history(text)


def list_timelines(wal_dir: Path) -> list[int]:
    """Return the timelines that have a history file or placeholder, in ascending order."""
    matches = (_HISTORY_FILE.match(name) for name in os.listdir(wal_dir))
    return sorted(int(match[1], 16) for match in matches if match)


def write_placeholders(wal_dir: Path, epoch: int, owner: OsUser | None, *, archived: bool) -> list[int]:
    """Durably create the missing history files below `epoch`, and return their timelines.

    A clone has only the current history file. Those of its ancestors are derived from it, and the other gaps get
    placeholders. `archived` queues the newly skipped timelines for the archiver, which handles history files first and
    in ascending order. Raises `PostgresError` if timeline `epoch` or a later one exists.
    """
    existing = list_timelines(wal_dir)
    newest = existing[-1] if existing else 1  # timeline 1 has no history file
    if newest >= epoch:
        raise PostgresError(f"cannot promote to epoch {epoch}: timeline {newest} already exists in {wal_dir}")
    current = next((t for t in reversed(existing) if not is_placeholder(wal_dir, t)), 1)
    ancestors = derive_ancestors((wal_dir / format_history_name(current)).read_bytes()) if current > 1 else {}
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


def find_unreached_timeline(wal_dir: Path, end_lsn: Lsn | None) -> int | None:
    """Return the newest timeline whose history file a standby has, if it begins after the standby's end of WAL."""
    for timeline in reversed(list_timelines(wal_dir)):
        if history := read_history(wal_dir, timeline):
            return timeline if end_lsn is not None and history[-1].switch_lsn > end_lsn else None
    return None


def read_newest_history(wal_dir: Path) -> tuple[int, str]:
    """Return the newest timeline that has a real history file, and that file's content (empty for timeline 1)."""
    timeline = next((t for t in reversed(list_timelines(wal_dir)) if not is_placeholder(wal_dir, t)), 1)
    return timeline, (wal_dir / format_history_name(timeline)).read_text(errors="replace") if timeline > 1 else ""


def install_history(wal_dir: Path, timeline: int, newest: int, text: str, owner: OsUser | None) -> None:
    """Let a standby and those that follow it find ``timeline``: ``newest``, whose file is ``text``, or an ancestor."""
    if timeline == 1 or timeline < max(list_timelines(wal_dir), default=1):
        return
    if read_history(wal_dir, timeline) is None:
        content = text if timeline == newest else derive_ancestors(text.encode())[timeline]
        write_durably(wal_dir / format_history_name(timeline), content, owner)
    write_placeholders(wal_dir, timeline + 1, owner, archived=False)


def find_upgrade_timeline(wal_dir: Path) -> int:
    """Return the timeline with which the last in-place upgrade began, or 0 if there was none. Raises `OSError`."""
    newest, text = read_newest_history(wal_dir)
    _, reason, later = text.rpartition(f"\t{UPGRADE_REASON}\n")
    return next((switch.timeline for switch in parse_history(later)), newest) if reason else 0


def derive_ancestors(history: bytes) -> dict[int, bytes]:
    """Return the exact history files of a timeline's ancestors.

    PostgreSQL writes a history file as the parent's file, a newline, and an entry that names the parent.
    """
    return {int(entry[1]): history[: entry.start()] for entry in re.finditer(rb"\n(\d+)\t", history)}


def remove_histories_above(wal_dir: Path, timeline: int) -> list[int]:
    """Remove the history files above `timeline`, and return their timelines. Streaming fetches the real ones again."""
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
    try:
        return (wal_dir / format_history_name(timeline)).read_text(errors="replace").startswith(_PLACEHOLDER_MARKER)
    except OSError:
        return False


def format_segment_name(timeline: int, lsn: int, segment_bytes: int) -> str:
    """Return the file name of the segment of ``timeline`` that contains ``lsn`` (``XLogFileName``)."""
    number = lsn // segment_bytes
    per_id = 0x1_0000_0000 // segment_bytes
    return f"{timeline:08X}{number // per_id:08X}{number % per_id:08X}"


def parse_segment_number(name: str, segment_bytes: int) -> int:
    """Return the first LSN of the segment file ``name``, divided by the segment size (``XLogFromFileName``)."""
    return (int(name[8:16], 16) << 32) // segment_bytes + int(name[16:24], 16)


def find_segment_timelines(names: Iterable[str], lsn: int, segment_bytes: int) -> list[int]:
    """Return the timelines that have a segment containing `lsn`, newest first."""
    suffix = format_segment_name(0, lsn, segment_bytes)[8:]
    return sorted((int(n[:8], 16) for n in names if n[8:] == suffix and _SEGMENT_FILE.match(n)), reverse=True)


def find_timeline_at(lsn: Lsn, timeline: int, history: TimelineHistory) -> int:
    """Return the timeline in `history` that wrote the byte before `lsn`.

    A standby receives a new timeline's first segment from its start, but is on that timeline only after the switch
    point.
    """
    for switch in history:
        if lsn <= switch.switch_lsn:
            return switch.timeline
    return timeline


def list_segment_names(start: Lsn, end: WalPosition, history: TimelineHistory, segment_bytes: int) -> list[str]:
    """Return the names of the segments from ``start`` to ``end``, whose timeline has the given ``history``.

    A segment that contains a switch point is named after the later timeline, whose file begins with a copy of the
    earlier one's.
    """
    return [
        format_segment_name(find_timeline_at(Lsn(first + segment_bytes), end.timeline, history), first, segment_bytes)
        for first in range(start - start % segment_bytes, end.lsn, segment_bytes)
    ]


def locate_lsn(wal_dir: Path, lsn: Lsn, segment_bytes: int) -> tuple[WalPosition, TimelineHistory]:
    """Return the position and history of WAL that ends at `lsn`. Raises `PostgresError` if no segment has it."""
    names = os.listdir(wal_dir)
    for timeline in find_segment_timelines(names, max(lsn - 1, 0), segment_bytes):
        history = read_history(wal_dir, timeline)
        if history is None:
            continue
        end_timeline = find_timeline_at(lsn, timeline, history)
        return WalPosition(end_timeline, lsn), truncate_history(end_timeline, history)
    raise PostgresError(f"no segment in {wal_dir} contains the end of WAL at {lsn}")


def truncate_history(timeline: int, history: TimelineHistory) -> TimelineHistory:
    """Return the part of ``history`` that concerns the timelines below ``timeline``."""
    return tuple(s for s in history if s.timeline < timeline)


@dataclass(frozen=True, slots=True)
class DivergencePoint:
    """The start of divergent WAL: the local ``timeline``, or an ancestor, differs from the source from ``lsn`` on."""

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
