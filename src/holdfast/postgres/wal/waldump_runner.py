"""Runs pg_waldump and hands on what it prints, record by record.

It prints the prefix of a logical message and the name of a prepared transaction unescaped. Any role can put lines into
them that look like records, so a newline does not always end a record.
"""

from __future__ import annotations

import asyncio
import re
import secrets
import string
import subprocess
from collections.abc import AsyncIterator, Callable

from holdfast.model.errors import HostEnvironmentError
from holdfast.postgres.installation import Installation
from holdfast.postgres.programs import build_environment, build_user_arguments
from holdfast.system.account import OsUser

MAX_RECORD_TEXT_BYTES = 4 * 1024 * 1024
"""Of what pg_waldump prints for one record: enough for a commit with a few hundred thousand subtransactions."""
_READ_BYTES = 64 * 1024
_FREE_TEXT = re.compile(
    rb"rmgr: \w+\s+len \(rec/tot\):\s*\d+/\s*(?P<total>\d+), tx:\s*\d+, lsn: \S+, prev \S+, desc: "
    rb'(?:(?P<message>MESSAGE (?:non-)?transactional, prefix ")|PREPARE gid )'
)
_MESSAGE_OVERHEAD_BYTES = 51
"""Least size of a logical message's record without prefix and payload. It can be 11 bytes more, and at least 22 bytes
are printed after the prefix. So the rest of the record's size reaches past the prefix, but not past the record's text.
"""
_MAX_GID_BYTES = 199
_ZONE_LETTERS = 6
"""The longest time zone abbreviation that POSIX guarantees."""


async def run_waldump(
    installation: Installation, user: OsUser | None, arguments: list[str], on_record: Callable[[str], None]
) -> tuple[int, str]:
    """Run pg_waldump and pass each record's text to ``take``: a gigabyte of WAL must not become a gigabyte of text.

    Returns its exit status and what it complained of. Raises EnvironmentFault.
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
