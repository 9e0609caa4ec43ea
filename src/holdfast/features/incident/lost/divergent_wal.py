"""Preservation and analysis of divergent WAL before pg_rewind destroys it (docs/internals/rejoin.md)."""

import asyncio
import contextlib
import io
import os
import shutil
from collections.abc import Callable
from dataclasses import replace
from itertools import takewhile
from pathlib import Path
from typing import Any, BinaryIO

import psycopg
import structlog

from holdfast.core.model.cluster_state import NO_INCARNATION, Member
from holdfast.core.model.errors import StoredStateError
from holdfast.core.model.lost_transactions import LostTransaction, LostTransactionReport, SalvageResult
from holdfast.core.model.lsn import Lsn, TimelineHistory, WalPosition
from holdfast.core.model.quoting import format_name
from holdfast.features.incident.lost.salvage.run import SalvageJob
from holdfast.features.incident.lost.salvage.spool import Spool
from holdfast.features.incident.lost.wal_scan import WalScan
from holdfast.postgres.instance import Instance
from holdfast.postgres.layout import get_free_bytes
from holdfast.postgres.redaction import redact_configuration
from holdfast.postgres.session import connect
from holdfast.postgres.wal.control_file import read_control
from holdfast.postgres.wal.timelines import (
    DivergencePoint,
    find_divergence_point,
    find_timeline_at,
    list_segment_names,
    parse_segment_number,
    read_history,
)
from holdfast.postgres.wal.waldump import DivergentWalParser
from holdfast.system.file_status import find_paths, is_directory, is_regular_file
from holdfast.system.files import open_atomically, sync_directory
from holdfast.system.storage.encryption import ENCRYPTED_SUFFIX, Encryptor
from holdfast.system.threads import run_in_thread

_log = structlog.get_logger(__name__)

EVIDENCE_DIR = "evidence"
"""Subdirectory of ``node.state_dir`` with one directory for each report."""
REPORT_FILE = "lost.json"
MAX_KEPT_REPORTS = 10
_UNFINISHED = SalvageResult(
    is_complete=False,
    notes=("salvage has not finished: it is still running (see `holdfast status`), or was interrupted",),
)
"""The stored result until all rows are durable."""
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
    encryptor: Encryptor | None,
) -> LostTransactionReport:
    """Copy and analyze the stopped node's divergent WAL and salvage its rows. Raises `PostgresError` or `OSError`."""
    wal_dir = instance.layout.wal_dir
    local_history = await asyncio.to_thread(read_history, wal_dir, local_end.timeline) or ()
    divergence = find_divergence_point(local_end, local_history, timeline, history)
    earlier = await asyncio.to_thread(_find_earlier_attempt, instance.state_dir, divergence, local_end.lsn)
    if isinstance(earlier, LostTransactionReport):
        return earlier
    incarnation = instance.layout.read_incarnation() or NO_INCARNATION
    target = earlier or instance.state_dir / EVIDENCE_DIR / f"epoch-{timeline}-{incarnation}"
    progress("copying divergent WAL", None)
    control = await read_control(instance.installation, instance.layout.data_dir, instance.user)
    segment_bytes = control.segment_bytes
    segments = await asyncio.to_thread(_list_segments, wal_dir, local_end, local_history, segment_bytes)
    divergent = [p for p in segments if parse_segment_number(p.name, segment_bytes) >= divergence.lsn // segment_bytes]
    omitted = await run_in_thread(_copy_evidence, instance, target, divergent, encryptor)
    spool = Spool(instance.layout.agent_dir)
    try:
        scan = WalScan(instance, segments, divergence, local_end.lsn, segment_bytes)
        wal, read_error = await scan.run(spool if instance.settings.salvage else None, progress)
        report = LostTransactionReport(
            member=Member(instance.node, incarnation),
            epoch=timeline,
            timeline=divergence.timeline,
            divergence_lsn=divergence.lsn,
            end_lsn=local_end.lsn,
            evidence_dir=str(target),
            transactions=await asyncio.to_thread(_take_transactions, wal, local_end.timeline, local_history),
            omitted=tuple(omitted),
            read_error=read_error,
            next_xid=wal.next_xid,
        )
        names = await _query_relation_names(report.transactions, source_conninfo)
        report = await asyncio.to_thread(report.with_relation_names, names)
        if instance.settings.salvage and not all(t.is_internal for t in report.transactions):
            report = replace(report, salvage=_UNFINISHED)
        await run_in_thread(_write_report, report)
        await asyncio.to_thread(_prune_reports, target.parent)
        if report.salvage is not None:
            report = await SalvageJob(instance, report, wal, spool, control, encryptor, progress).run()
            await run_in_thread(_write_report, report)
    finally:
        await spool.close()
    return report


def list_report_files(state_dir: Path) -> list[Path]:
    """Return the files of this node's reports, oldest first."""
    return sorted((state_dir / EVIDENCE_DIR).glob(f"*/{REPORT_FILE}"), key=lambda p: p.stat().st_mtime)


def read_lost_transaction_reports(state_dir: Path) -> list[LostTransactionReport]:
    """Return this node's reports, oldest first. Raises `StoredStateError` if one is invalid."""
    return [LostTransactionReport.from_json(path.read_bytes()) for path in list_report_files(state_dir)]


def _find_earlier_attempt(
    state_dir: Path, divergence: DivergencePoint, end: Lsn
) -> LostTransactionReport | Path | None:
    """Return the report of a finished salvage of the same WAL, whose replay may have removed old row versions.

    Return the directory of an attempt without results, so that repeated attempts do not displace older reports.
    """
    for path in list_report_files(state_dir)[-1:]:
        with contextlib.suppress(StoredStateError):
            report = LostTransactionReport.from_json(path.read_bytes())
            if (report.timeline, report.divergence_lsn, report.end_lsn) == (divergence.timeline, divergence.lsn, end):
                result = report.salvage or _UNFINISHED
                return report if result.is_complete or result.rows else path.parent
    return None


def _list_segments(wal_dir: Path, end: WalPosition, history: TimelineHistory, segment_bytes: int) -> list[Path]:
    """Return all consecutive segments up to ``end``."""
    existing = set(os.listdir(wal_dir))
    start = Lsn(max(0, end.lsn - len(existing) * segment_bytes))
    names = list_segment_names(start, end, history, segment_bytes)
    return [wal_dir / name for name in takewhile(existing.__contains__, reversed(names))][::-1]


def _take_transactions(wal: DivergentWalParser, timeline: int, history: TimelineHistory) -> tuple[LostTransaction, ...]:
    transactions = wal.list_transactions()
    wal.committed.clear()
    return tuple(replace(t, timeline=find_timeline_at(Lsn(t.lsn + 1), timeline, history)) for t in transactions)


def _write_report(report: LostTransactionReport) -> None:
    path = Path(report.evidence_dir, REPORT_FILE)
    with open_atomically(path, None, synced=True) as file:
        file.writelines(report.iter_json())
    for directory in path.parents[:3]:  # the two below the state directory may be new
        sync_directory(directory)


def _copy_evidence(instance: Instance, target: Path, segments: list[Path], encryptor: Encryptor | None) -> list[str]:
    layout = instance.layout
    omitted = []
    target.mkdir(parents=True, exist_ok=True, mode=0o700)
    shutil.rmtree(target / "pg_wal", ignore_errors=True)  # that of an interrupted attempt
    needed_bytes = sum(p.stat().st_size for p in segments)
    if 2 * needed_bytes > get_free_bytes(target):
        omitted.append(f"{needed_bytes:,} bytes of WAL: not enough free space")
        segments = []
    (target / "pg_wal").mkdir(exist_ok=True)
    for path in (*segments, *find_paths(layout.wal_dir, "*.history")):
        with path.open("rb") as file:
            _store(file, target / "pg_wal" / path.name, encryptor)
    sync_directory(target / "pg_wal")
    with (layout.data_dir / "global" / "pg_control").open("rb") as file:
        _store(file, target / "pg_control", encryptor)
    for path in filter(is_regular_file, layout.data_dir.glob("*.conf")):
        text = redact_configuration(path.read_bytes().decode(errors="surrogateescape"))
        _store(io.BytesIO(text.encode(errors="surrogateescape")), target / path.name, encryptor)
    logs = sorted(layout.log_dir.glob("*.log"), key=lambda p: p.stat().st_mtime)
    for path in logs[-1:]:
        with path.open("rb") as file:
            file.seek(max(0, path.stat().st_size - _SERVER_LOG_BYTES))
            _store(file, target / "server.log", encryptor)
    return omitted


def _store(source: BinaryIO, path: Path, encryptor: Encryptor | None) -> None:
    if encryptor is None:
        with open_atomically(path, None, synced=True) as file:
            shutil.copyfileobj(source, file)
        return
    path.unlink(missing_ok=True)
    with open_atomically(path.with_name(path.name + ENCRYPTED_SUFFIX), None, synced=True) as file:
        encryptor.encrypt(source, file)


def _prune_reports(directory: Path) -> None:
    reports = sorted((p for p in directory.iterdir() if is_directory(p)), key=lambda p: p.stat().st_mtime)
    for old in reports[:-MAX_KEPT_REPORTS]:
        _log.warning("lost.evidence_removed", directory=str(old), kept=MAX_KEPT_REPORTS)
        shutil.rmtree(old, ignore_errors=True)


async def _query_relation_names(transactions: tuple[LostTransaction, ...], conninfo: str) -> dict[str, str]:
    """Return the names of the relations in database ``postgres``, by numeric key."""
    keys = sorted({key for t in transactions for key in t.relations})
    numbers: list[list[int]] = [[int(key.split("/")[i]) for key in keys] for i in range(3)]
    try:
        async with await connect(conninfo) as connection:
            cursor: psycopg.AsyncCursor[Any] = await connection.execute(_RELATION_NAMES_QUERY.encode(), numbers)
            return {key: format_name(*parts) for key, *parts in await cursor.fetchall()}
    except psycopg.Error as error:
        _log.warning("lost.relation_lookup_failed", error=str(error))
        return {}
