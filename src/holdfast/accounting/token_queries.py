"""Scanning of a running primary's WAL for commit tokens and application tokens, using pg_waldump."""

import asyncio
import contextlib
import os
import re
import shutil
import tempfile
from collections.abc import AsyncIterator, Callable, Collection
from pathlib import Path

from holdfast.accounting.application_token_rules import AppTokenScan
from holdfast.accounting.commit_token_rules import TokenScan, WalRange
from holdfast.core.model.errors import PostgresError
from holdfast.core.model.lsn import Lsn
from holdfast.postgres.instance import Instance
from holdfast.postgres.wal.control_file import build_waldump_arguments
from holdfast.postgres.wal.timelines import format_segment_name
from holdfast.postgres.wal.waldump import RECORD_HEADER_PATTERN, parse_application_token, parse_commit_marker
from holdfast.postgres.wal.waldump_runner import run_waldump
from holdfast.system.file_status import path_exists

_COMMIT = re.compile(rf"{RECORD_HEADER_PATTERN}COMMIT (?P<rest>.*)")
_SUBXIDS = re.compile(r"subxacts: ([\d ]+)")
_SEGMENT_SIZE_QUERY = "SELECT setting::bigint FROM pg_settings WHERE name = 'wal_segment_size'"
_RUNNING_BACKENDS_QUERY = "SELECT pid FROM pg_stat_activity WHERE pid = ANY(%s)"


def parse_committed_xids(line: str) -> tuple[int, ...]:
    """Return the XIDs, including subtransactions, of a COMMIT record in pg_waldump's output."""
    match = _COMMIT.match(line)
    if match is None:
        return ()
    subxids = _SUBXIDS.search(match["rest"])
    return (int(match["xid"]), *(int(xid) for xid in (subxids[1].split() if subxids else ())))


async def find_running_sessions(instance: Instance, pids: Collection[int]) -> frozenset[int]:
    """Return those of ``pids`` that are in pg_stat_activity. Raises `PostgresError`."""
    rows = await instance.get_session("outcome").fetch(_RUNNING_BACKENDS_QUERY, (list(pids),))
    return frozenset(pid for (pid,) in rows)


async def find_tokens(instance: Instance, wal_range: WalRange, wanted: Collection[str]) -> TokenScan:
    """Scan a WAL range for commit tokens and their commits. Raises `PostgresError`."""
    async with _open_wal_range(instance, wal_range) as (directory, start, segment_bytes):
        return await _scan_tokens(instance, directory, wal_range, start, segment_bytes, frozenset(wanted))


async def find_application_token(instance: Instance, wal_range: WalRange, token: str) -> AppTokenScan:
    """Scan a WAL range for an application token. Raises `PostgresError`."""
    xids: dict[int, None] = {}
    is_non_transactional = False

    def take(line: str) -> None:
        nonlocal is_non_transactional
        parsed = parse_application_token(line)
        if parsed is None or parsed[1] != token:
            return
        if parsed[0] is None:
            is_non_transactional = True
        else:
            xids[parsed[0]] = None

    async with _open_wal_range(instance, wal_range) as (directory, start, segment_bytes):
        if start < wal_range.end:
            await _dump_records(instance, directory, wal_range, start, segment_bytes, "LogicalMessage", take)
    return AppTokenScan(start, tuple(xids), is_non_transactional)


@contextlib.asynccontextmanager
async def _open_wal_range(instance: Instance, wal_range: WalRange) -> AsyncIterator[tuple[Path, Lsn, int]]:
    """Yield a directory of the range's available segments, the first readable LSN, and the segment size."""
    # That session is already open after a promotion, when clients are waiting for the scan.
    ((segment_bytes,),) = await instance.get_session("work").fetch(_SEGMENT_SIZE_QUERY)
    directory = await asyncio.to_thread(_link_segments, instance, wal_range, segment_bytes)
    try:
        start_lsn = await asyncio.to_thread(_find_contiguous_start, directory, wal_range, segment_bytes)
        yield directory, start_lsn, segment_bytes
    finally:
        await asyncio.to_thread(shutil.rmtree, directory, ignore_errors=True)


async def _scan_tokens(
    instance: Instance, directory: Path, wal_range: WalRange, start: Lsn, segment_bytes: int, wanted: frozenset[str]
) -> TokenScan:
    xids: dict[str, int] = {}
    token_lsns: list[Lsn] = []
    committed: set[int] = set()

    def take_message(line: str) -> None:
        parsed = parse_commit_marker(line)
        if parsed is not None and parsed[2].token in wanted:
            xids[parsed[2].token] = parsed[0]
            token_lsns.append(parsed[1])

    def take_commit(line: str) -> None:
        committed.update(parse_committed_xids(line))

    if start < wal_range.end:
        await _dump_records(instance, directory, wal_range, start, segment_bytes, "LogicalMessage", take_message)
    if xids:
        await _dump_records(instance, directory, wal_range, min(token_lsns), segment_bytes, "Transaction", take_commit)
    return TokenScan(start, xids, frozenset(committed) & frozenset(xids.values()))


async def _dump_records(
    instance: Instance,
    directory: Path,
    wal_range: WalRange,
    start: Lsn,
    segment_bytes: int,
    rmgr: str,
    on_record: Callable[[str], None],
) -> None:
    arguments = build_waldump_arguments(directory, wal_range.timeline, start, wal_range.end, segment_bytes)
    status, stderr = await run_waldump(instance.installation, instance.user, [f"--rmgr={rmgr}", *arguments], on_record)
    if status != 0:
        raise PostgresError(f"pg_waldump could not read WAL from {start} to {wal_range.end}: {stderr}")


def _link_segments(instance: Instance, wal_range: WalRange, segment_bytes: int) -> Path:
    """Create a directory of links to the range's segments, named for its timeline.

    The last segment may exist only as a ``.partial`` file or as the first segment of the next timeline.
    """
    layout = instance.layout
    directory = Path(tempfile.mkdtemp(prefix="tokens-", dir=layout.agent_dir))
    if layout.owner is not None:
        os.chown(directory, layout.owner.uid, layout.owner.gid)
    last = format_segment_name(wal_range.timeline, wal_range.end - 1, segment_bytes)
    position = Lsn(wal_range.start - wal_range.start % segment_bytes)
    while position < wal_range.end:
        name = format_segment_name(wal_range.timeline, position, segment_bytes)
        sources = [layout.wal_dir / name]
        if name == last and wal_range.next_timeline is not None:
            sources.append(layout.wal_dir / f"{name}.partial")
            sources.append(layout.wal_dir / format_segment_name(wal_range.next_timeline, position, segment_bytes))
        source = next((path for path in sources if path_exists(path)), None)
        if source is not None:
            (directory / name).symlink_to(source)
        position = Lsn(position + segment_bytes)
    return directory


def _find_contiguous_start(directory: Path, wal_range: WalRange, segment_bytes: int) -> Lsn:
    """Return the LSN from which the range is available without gaps."""
    start = wal_range.end
    position = Lsn((wal_range.end - 1) // segment_bytes * segment_bytes)
    while position + segment_bytes > wal_range.start:
        if not path_exists(directory / format_segment_name(wal_range.timeline, position, segment_bytes)):
            return start
        start = max(position, wal_range.start)
        position = Lsn(position - segment_bytes)
    return Lsn(start)
