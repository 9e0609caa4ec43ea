"""Streaming of pg_waldump output, one record at a time.

pg_waldump prints logical message prefixes and prepared transaction names unescaped. Any role can embed lines that
resemble records in them, so a newline does not always end a record.
"""

from __future__ import annotations

import asyncio
import re
import secrets
import string
import subprocess
from collections.abc import AsyncIterator, Callable

from holdfast.model.errors import HostEnvironmentError
from holdfast.postgres.environment import build_environment
from holdfast.postgres.installation import Installation
from holdfast.postgres.programs import build_user_arguments, require_progress
from holdfast.system.account import OsUser

MAX_RECORD_TEXT_BYTES = 4 * 1024 * 1024
"""Enough for a commit record with several hundred thousand subtransactions."""
_READ_BYTES = 64 * 1024
_FREE_TEXT = re.compile(
    rb"rmgr: \w+\s+len \(rec/tot\):\s*\d+/\s*(?P<total>\d+), tx:\s*\d+, lsn: \S+, prev \S+, desc: "
    rb'(?:(?P<message>MESSAGE (?:non-)?transactional, prefix ")|PREPARE gid )'
)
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
    program = installation.get_program_path("pg_waldump")
    # A timestamp follows the name of a prepared transaction. Under a random name for UTC, it cannot be forged.
    zone = "".join(secrets.choice(string.ascii_letters) for _ in range(_ZONE_LETTERS))
    try:
        process = await asyncio.create_subprocess_exec(
            program, *arguments, cwd="/", env=build_environment(TZ=f"{zone}0"), stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE, stderr=subprocess.PIPE, **build_user_arguments(user),
        )  # fmt: skip
    except OSError as error:
        raise HostEnvironmentError(f"cannot run {program}: {error}") from error
    assert process.stdout is not None
    assert process.stderr is not None
    try:
        async with require_progress(program, process.pid):
            async for raw in _read_records(process.stdout, f" {zone}".encode()):
                on_record(raw.decode(errors="replace").rstrip())
            stderr = (await process.stderr.read()).decode(errors="replace").strip()
            return await process.wait(), stderr
    except BaseException:
        process.kill()
        await process.wait()
        raise


async def _read_records(stream: asyncio.StreamReader, zone: bytes) -> AsyncIterator[bytes]:
    """Yield the text of each record, up to `MAX_RECORD_TEXT_BYTES`, with ``zone`` replaced by UTC."""
    record, size_bytes = bytearray(), 0
    while chunk := await stream.read(_READ_BYTES):
        parts = chunk.split(b"\n")
        for number, part in enumerate(parts, 1):
            record += part[: max(0, MAX_RECORD_TEXT_BYTES - len(record))]
            size_bytes += len(part)
            if number == len(parts):
                break
            if _is_complete(record, size_bytes, zone):
                yield bytes(record).replace(zone, b" UTC")
                record, size_bytes = bytearray(), 0
            else:
                record += b"\n" if len(record) < MAX_RECORD_TEXT_BYTES else b""
                size_bytes += 1
    if record:
        yield bytes(record).replace(zone, b" UTC")


def _is_complete(record: bytearray, size_bytes: int, zone: bytes) -> bool:
    """Return whether a newline after ``size_bytes`` of a record's text is its end."""
    head = _FREE_TEXT.match(record)
    if head is None:
        return True
    if head["message"]:
        return size_bytes - head.end() >= int(head["total"]) - _MESSAGE_OVERHEAD_BYTES
    return zone in record or size_bytes - head.end() > _MAX_GID_BYTES
