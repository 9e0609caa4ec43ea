"""Preservation and analysis of divergent WAL before pg_rewind destroys it (docs/internals/protocol.md)."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import tempfile
from collections.abc import Callable
from dataclasses import replace
from itertools import takewhile
from pathlib import Path
from typing import Any

import psycopg
import structlog

from holdfast.forensics.lost.salvage.run import salvage
from holdfast.forensics.redaction import redact_configuration
from holdfast.model.cluster_state import NO_INCARNATION, Member
from holdfast.model.errors import PostgresError, StoredStateError
from holdfast.model.lost_transactions import LostTransaction, LostTransactionReport
from holdfast.model.lsn import Lsn, TimelineHistory, WalPosition
from holdfast.model.quoting import format_name
from holdfast.postgres.instance import Instance
from holdfast.postgres.layout import get_free_bytes
from holdfast.postgres.session import connect
from holdfast.postgres.wal.control_file import build_waldump_arguments, read_control
from holdfast.postgres.wal.timelines import (
    DivergencePoint,
    find_divergence_point,
    find_timeline_at,
    format_segment_name,
    list_segment_names,
    parse_segment_number,
    read_history,
)
from holdfast.postgres.wal.waldump import DivergentWalParser
from holdfast.postgres.wal.waldump_runner import run_waldump
from holdfast.system.files import write_durably

_log = structlog.get_logger(__name__)

EVIDENCE_DIR = "evidence"
"""Subdirectory of ``node.state_dir`` with one directory for each report."""
REPORT_FILE = "lost.json"
MAX_COPY_BYTES = 1024**3
"""Divergent WAL larger than this is analyzed but not copied."""
MAX_KEPT_REPORTS = 10
LOOK_BACK_BYTES = 64 * 1024 * 1024
"""WAL read before the divergence point, to find earlier writes of transactions that committed after it."""
_SERVER_LOG_BYTES = 1024 * 1024
_RELATION_NAMES_QUERY = """
SELECT t || '/' || d || '/' || f, current_database(), n.nspname, c.relname
  FROM unnest(%s::oid[], %s::oid[], %s::oid[]) AS k (t, d, f)
  JOIN pg_database ON pg_database.oid = d AND datname = current_database()
  JOIN pg_class c ON c.oid = pg_filenode_relation(t, f)
  JOIN pg_namespace n ON n.oid = c.relnamespace
"""


async def build_lost_transaction_report(
    instance: Instance,
    local_end: WalPosition,
    timeline: int,
    history: TimelineHistory,
    source_conninfo: str,
    progress: Callable[[str, float | None], None],
) -> LostTransactionReport:
    """Copy and analyze the stopped node's divergent WAL and salvage its rows. Raises `PostgresError` or `OSError`."""
    wal_dir = instance.layout.wal_dir
    local_history = await asyncio.to_thread(read_history, wal_dir, local_end.timeline) or ()
    divergence = find_divergence_point(local_end, local_history, timeline, history)
    if (earlier := await asyncio.to_thread(_find_salvaged, instance.state_dir, divergence, local_end.lsn)) is not None:
        return earlier
    incarnation = instance.layout.read_incarnation() or NO_INCARNATION
    target = instance.state_dir / EVIDENCE_DIR / f"epoch-{timeline}-{incarnation}"
    progress("copying divergent WAL", None)
    control = await read_control(instance.installation, instance.layout.data_dir, instance.user)
    start, segment_bytes = Lsn(max(0, divergence.lsn - LOOK_BACK_BYTES)), control.segment_bytes
    paths = [wal_dir / name for name in list_segment_names(start, local_end, local_history, segment_bytes)]
    segments = await asyncio.to_thread(lambda: list(takewhile(Path.exists, reversed(paths)))[::-1])
    divergent = [p for p in segments if parse_segment_number(p.name, segment_bytes) >= divergence.lsn // segment_bytes]
    omitted = await asyncio.to_thread(_copy_evidence, instance, target, divergent)
    progress("listing lost transactions", None)
    wal, read_error = await _scan_divergent_wal(instance, segments, divergence, local_end.lsn, segment_bytes)
    transactions = tuple(
        replace(t, timeline=find_timeline_at(Lsn(t.lsn + 1), local_end.timeline, local_history))
        for t in await _resolve_relation_names(wal.list_transactions(), source_conninfo)
    )
    report = LostTransactionReport(
        member=Member(instance.node, incarnation),
        epoch=timeline,
        timeline=divergence.timeline,
        divergence_lsn=divergence.lsn,
        end_lsn=local_end.lsn,
        evidence_dir=str(target),
        transactions=transactions,
        omitted=tuple(omitted),
        read_error=read_error,
        next_xid=wal.next_xid,
    )
    await asyncio.to_thread(write_durably, target / REPORT_FILE, report.to_json(), None)
    await asyncio.to_thread(_prune_reports, target.parent)
    if report.client_transactions and instance.settings.salvage:
        report = await salvage(instance, report, wal, control, progress)
        await asyncio.to_thread(write_durably, target / REPORT_FILE, report.to_json(), None)
    return report


def read_lost_transaction_reports(state_dir: Path) -> list[LostTransactionReport]:
    """Return this node's reports, oldest first. Raises `StoredStateError` if one is invalid."""
    paths = sorted((state_dir / EVIDENCE_DIR).glob(f"*/{REPORT_FILE}"), key=lambda p: p.stat().st_mtime)
    return [LostTransactionReport.from_json(path.read_bytes()) for path in paths]


def _find_salvaged(state_dir: Path, divergence: DivergencePoint, end: Lsn) -> LostTransactionReport | None:
    """Return the report of a finished salvage of the same WAL, whose replay may have removed old row versions."""
    with contextlib.suppress(StoredStateError):
        for report in read_lost_transaction_reports(state_dir):
            is_same = (report.timeline, report.divergence_lsn, report.end_lsn) == (
                divergence.timeline,
                divergence.lsn,
                end,
            )
            if is_same and report.salvage is not None and (report.salvage.is_complete or report.salvage.rows):
                return report
    return None


def _copy_evidence(instance: Instance, target: Path, segments: list[Path]) -> list[str]:
    layout, omitted = instance.layout, []
    target.mkdir(parents=True, exist_ok=True, mode=0o700)
    needed_bytes = sum(p.stat().st_size for p in segments)
    if needed_bytes > MAX_COPY_BYTES or 2 * needed_bytes > get_free_bytes(target):
        omitted.append(f"{needed_bytes:,} bytes of WAL: over the size limit or not enough free space")
        segments = []
    (target / "pg_wal").mkdir(exist_ok=True)
    histories = layout.wal_dir.glob("*.history")
    configuration = (p for p in layout.data_dir.glob("*.conf") if p.is_file())
    for path in (*segments, *histories):
        shutil.copy2(path, target / "pg_wal" / path.name)
    shutil.copy2(layout.data_dir / "global" / "pg_control", target / "pg_control")
    for path in configuration:
        text = redact_configuration(path.read_bytes().decode(errors="surrogateescape"))
        write_durably(target / path.name, text.encode(errors="surrogateescape"), None)
    logs = sorted(layout.log_dir.glob("*.log"), key=lambda p: p.stat().st_mtime)
    for path in logs[-1:]:
        with path.open("rb") as file:
            file.seek(max(0, path.stat().st_size - _SERVER_LOG_BYTES))
            (target / "server.log").write_bytes(file.read())
    return omitted


def _prune_reports(directory: Path) -> None:
    reports = sorted((p for p in directory.iterdir() if p.is_dir()), key=lambda p: p.stat().st_mtime)
    for old in reports[:-MAX_KEPT_REPORTS]:
        shutil.rmtree(old, ignore_errors=True)


async def _scan_divergent_wal(
    instance: Instance, segments: list[Path], divergence: DivergencePoint, end: Lsn, segment_bytes: int
) -> tuple[DivergentWalParser, str]:
    """Return the parser with its results, and an error message if not all of the WAL could be read."""
    if not segments:
        raise PostgresError(f"no WAL segments of timeline {divergence.timeline} remain")
    oldest = Lsn(parse_segment_number(segments[0].name, segment_bytes) * segment_bytes)
    start = max(oldest, Lsn(max(0, divergence.lsn - LOOK_BACK_BYTES)))
    wal = DivergentWalParser(divergence.lsn)
    with tempfile.TemporaryDirectory(prefix="wal-", dir=instance.layout.agent_dir) as directory:
        await asyncio.to_thread(_link_segments, Path(directory), segments, divergence.timeline, oldest, segment_bytes)
        arguments = build_waldump_arguments(Path(directory), divergence.timeline, start, end, segment_bytes)
        status, stderr = await run_waldump(instance.installation, instance.user, arguments, wal.feed)
    if status != 0 and "invalid record length" not in stderr and "invalid magic number" not in stderr:
        raise PostgresError(f"pg_waldump could not read the divergent WAL: {stderr}")
    if oldest > divergence.lsn:
        stderr = f"WAL from {divergence.lsn} to {oldest} is missing. {stderr}".rstrip()
    return wal, stderr if status != 0 or oldest > divergence.lsn else ""


def _link_segments(directory: Path, segments: list[Path], timeline: int, start: Lsn, segment_bytes: int) -> None:
    """Name consecutive segments after one timeline, because pg_waldump does not follow a timeline switch."""
    directory.chmod(0o755)
    for number, path in enumerate(segments):
        (directory / format_segment_name(timeline, start + number * segment_bytes, segment_bytes)).symlink_to(path)


async def _resolve_relation_names(
    transactions: tuple[LostTransaction, ...], conninfo: str
) -> tuple[LostTransaction, ...]:
    """Resolve relation names in database ``postgres``. Relations in other databases keep their numeric keys."""
    keys = sorted({key for t in transactions for key in t.relations})
    numbers: list[list[int]] = [[int(key.split("/")[i]) for key in keys] for i in range(3)]
    names: dict[str, str] = {}
    try:
        async with await connect(conninfo) as connection:
            cursor: psycopg.AsyncCursor[Any] = await connection.execute(_RELATION_NAMES_QUERY.encode(), numbers)
            names = {key: format_name(*parts) for key, *parts in await cursor.fetchall()}
    except psycopg.Error as error:
        _log.warning("lost.relation_lookup_failed", error=str(error))
    return tuple(
        replace(t, relations={names.get(key, key): tuples for key, tuples in t.relations.items()}) for t in transactions
    )
