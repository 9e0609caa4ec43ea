"""Streaming of pg_waldump output, one record at a time.

pg_waldump prints logical message prefixes and prepared transaction names unescaped. Any role can embed lines that
resemble records in them, so a newline does not always end a record.
"""

import asyncio
import contextlib
import re
import secrets
import string
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable

from holdfast.core.model.errors import HostEnvironmentError
from holdfast.postgres.environment import build_environment
from holdfast.postgres.installation import Installation
from holdfast.postgres.programs import build_user_arguments, require_progress
from holdfast.system.account import OsUser
from holdfast.system.priority import apply_priority

MAX_RECORD_TEXT_BYTES = 4 * 1024 * 1024
"""Length after which a logical message is cut off. A commit record is not, because it lists the subtransactions."""
_READ_BYTES = 64 * 1024
_FREE_TEXT = re.compile(
    rb"rmgr: \w+\s+len \(rec/tot\):\s*\d+/\s*(?P<total>\d+), tx:\s*\d+, lsn: \S+, prev \S+, desc: "
    rb'(?:(?P<message>MESSAGE (?:non-)?transactional, prefix ")|PREPARE gid )'
)
_MESSAGE_RMGR = b"rmgr: LogicalMessage"
_TIMESTAMP_OR_TEXT_RMGRS = (_MESSAGE_RMGR, b"rmgr: Transaction", b"rmgr: XLOG")
_MESSAGE_OVERHEAD_BYTES = 51
"""Minimum size of a logical message record without its prefix and payload.

The actual overhead is at most 11 bytes more, and at least 22 bytes are printed after the prefix. The remaining size
therefore reaches past the prefix, but not past the end of the record's text.
"""
_MAX_GID_BYTES = 199
_ZONE_LETTERS = 6
"""The longest time zone abbreviation that POSIX guarantees."""


async def run_waldump(
    installation: Installation, user: OsUser | None, arguments: list[str], on_record: Callable[[str], None]
) -> tuple[int, str]:
    """Pass each record's text to `on_record`, and return the exit status and standard error.

    Raises `HostEnvironmentError` if pg_waldump cannot be started, and `PostgresError` if it makes no progress.
    """

    async def on_records(records: list[str]) -> None:
        for record in records:
            on_record(record)

    return await stream_waldump(installation, user, arguments, on_records)


async def stream_waldump(
    installation: Installation,
    user: OsUser | None,
    arguments: list[str],
    on_records: Callable[[list[str]], Awaitable[None]],
) -> tuple[int, str]:
    """Act like `run_waldump`, but pass the records in batches, none of which is empty."""
    program = installation.get_program_path("pg_waldump")
    # A timestamp follows the name of a prepared transaction. Under a random name for UTC, it cannot be forged.
    zone = "".join(secrets.choice(string.ascii_letters) for _ in range(_ZONE_LETTERS))
    try:
        process = await asyncio.create_subprocess_exec(
            program,
            *arguments,
            cwd="/",
            env=build_environment(TZ=f"{zone}0"),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            **build_user_arguments(user),
        )
    except OSError as error:
        raise HostEnvironmentError(f"cannot run {program}: {error}") from error
    apply_priority(process.pid)
    assert process.stdout is not None
    assert process.stderr is not None
    try:
        async with require_progress(program, process.pid):
            async for records in _read_records(process.stdout, f" {zone}".encode()):
                await on_records([raw.decode(errors="replace").rstrip() for raw in records])
            stderr = (await process.stderr.read()).decode(errors="replace").strip()
            return await process.wait(), stderr
    except BaseException:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.communicate()  # `wait` does not return while unread output keeps the pipe open
        raise


async def _read_records(stream: asyncio.StreamReader, zone: bytes) -> AsyncIterator[list[bytes]]:
    """Yield batches of the records' texts, with ``zone`` replaced by UTC."""
    record = bytearray()
    size_bytes = 0
    while chunk := await stream.read(_READ_BYTES):
        records = []
        position = 0
        while (end := chunk.find(b"\n", position + _count_missing_bytes(record, size_bytes))) >= 0:
            line = chunk[position:end]
            position = end + 1
            if not record and not line.startswith(_TIMESTAMP_OR_TEXT_RMGRS):
                records.append(line)
                continue
            record += line
            size_bytes += len(line)
            if _is_complete(record, size_bytes, zone):
                _truncate_message(record)
                records.append(bytes(record).replace(zone, b" UTC"))
                record.clear()
                size_bytes = 0
            else:
                record += b"\n"
                size_bytes += 1
        record += chunk[position:]
        size_bytes += len(chunk) - position
        _truncate_message(record)
        if records:
            yield records
    if record:
        yield [bytes(record).replace(zone, b" UTC")]


def _truncate_message(record: bytearray) -> None:
    if record.startswith(_MESSAGE_RMGR):
        del record[MAX_RECORD_TEXT_BYTES:]


def _count_missing_bytes(record: bytearray, size_bytes: int) -> int:
    """Return how much text must still belong to a logical message, whose prefix can have millions of newlines."""
    head = _FREE_TEXT.match(record) if record else None
    if head is None or not head["message"]:
        return 0
    return max(0, int(head["total"]) - _MESSAGE_OVERHEAD_BYTES - (size_bytes - head.end()))


def _is_complete(record: bytearray, size_bytes: int, zone: bytes) -> bool:
    """Return whether a newline after ``size_bytes`` of a record's text is its end."""
    head = _FREE_TEXT.match(record)
    if head is None:
        return True
    if head["message"]:
        return not _count_missing_bytes(record, size_bytes)
    return zone in record or size_bytes - head.end() > _MAX_GID_BYTES
