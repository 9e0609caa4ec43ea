"""Reading of the archive: its listing, a bounded local cache of segments, and searches with pg_waldump."""

import asyncio
import re
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from holdfast.core.model.errors import BackupError, RepositoryDamageError
from holdfast.core.model.lsn import Lsn, is_on_history
from holdfast.features.backup.planning import Archive, check_history
from holdfast.features.backup.repository import CommittedHistory, Repository
from holdfast.features.backup.types import StageCallback, find_damaged
from holdfast.postgres.installation import Installation
from holdfast.postgres.wal.control_file import build_waldump_arguments
from holdfast.postgres.wal.timelines import format_segment_name
from holdfast.postgres.wal.waldump import RECORD_HEADER_PATTERN
from holdfast.postgres.wal.waldump_runner import run_waldump
from holdfast.system.threads import run_in_thread

FetchSegment = Callable[[str, Path], Awaitable[bool]]
"""A source of segments, such as `PgBackRest.fetch_wal`."""

_PARALLEL_FETCHES = 4
_MAX_SEARCH_SEGMENTS = 16
_RECORD = re.compile(rf"{RECORD_HEADER_PATTERN}(?P<desc>.*)\Z", re.DOTALL)
_NO_RECORD_BEGINS = "could not find a valid record"
_RECORD_IS_INVALID = "error in WAL record"
_ERROR_LSN = re.compile(r"\b(?:at|after) ([0-9A-F]+/[0-9A-F]+)")
_RECORD_IS_CUT_OFF = "missing contrecord"
"""Some minor releases report this for a record that continues beyond the requested range."""


class InvalidWalError(RepositoryDamageError):
    """WAL that cannot be read beyond ``lsn``, although its files match their checksums."""

    lsn = 0


@dataclass(frozen=True, slots=True)
class WalRecord:
    """A record as pg_waldump prints it. ``xid`` has 32 bits, and times in ``description`` are in UTC."""

    lsn: Lsn
    xid: int
    description: str


async def read_archive(repository: Repository) -> Archive:
    """List a repository. Raises `BackupError`, also if its history is damaged or missing."""
    # The reverse of the order of writing, so that a running archiver does not make anything seem to be missing.
    backups = await repository.list_backups()
    mark = await repository.read_archive_state()
    segments = await repository.engine.list_wal()
    history = await repository.read_history() or CommittedHistory(1, "")
    archive = Archive(history, repository.record.cluster.wal_segment_bytes, frozenset(segments), tuple(backups), mark)
    archive = replace(archive, damaged=find_damaged((await repository.list_verifications()).values()))
    await asyncio.to_thread(check_history, archive)
    if mark is not None and not is_on_history(mark.position, history.timeline, archive.switches):
        return replace(archive, mark=replace(mark, archived_until_ms=None))  # that time includes discarded commits
    return archive


class ArchivedWal:
    """Local copies of segments of the committed history. Use `open_archived_wal`. Methods raise `BackupError`.

    All copies are named after the newest timeline, because pg_waldump does not follow timeline switches.
    """

    def __init__(self, archive: Archive, fetch: FetchSegment, installation: Installation, directory: Path) -> None:
        self.archive = archive
        self._fetch = fetch
        self._installation = installation
        self._directory = directory
        self._downloads: dict[int, asyncio.Task[Path]] = {}
        self._slots = asyncio.Semaphore(_PARALLEL_FETCHES)

    async def get(self, number: int) -> Path:
        """Return the copy of a segment, fetching it if necessary."""
        self.prefetch(range(number, number + 1))
        return await asyncio.shield(self._downloads[number])

    def prefetch(self, numbers: range) -> None:
        """Start fetching segments in the background."""
        self._downloads |= {n: asyncio.create_task(self._download(n)) for n in numbers if n not in self._downloads}

    async def retain(self, numbers: range) -> None:
        """Remove the copies of all other segments."""
        dropped = {number: self._downloads.pop(number) for number in list(self._downloads) if number not in numbers}
        for task in dropped.values():
            task.cancel()
        await asyncio.gather(*dropped.values(), return_exceptions=True)
        for number in dropped:
            await run_in_thread(self._locate(number).unlink, missing_ok=True)

    async def scan(
        self, start: int, end: int, manager: str | None, on_record: Callable[[WalRecord], None]
    ) -> str | None:
        """Pass the records that lie between two LSNs to ``on_record``, and describe an invalid one, if any.

        ``manager`` selects the records of one resource manager, such as ``Transaction``.
        """
        size = self.archive.segment_bytes
        await asyncio.gather(*map(self.get, range(start // size, (end - 1) // size + 1)))

        def parse(line: str) -> None:
            if match := _RECORD.match(line):
                on_record(WalRecord(Lsn.parse(match["lsn"]), int(match["xid"]), match["desc"]))

        arguments = build_waldump_arguments(self._directory, self.archive.history.timeline, Lsn(start), Lsn(end), size)
        status, errors = await run_waldump(
            self._installation, None, [*(["-r", manager] if manager else []), *arguments], parse
        )
        if status == 0 or _RECORD_IS_CUT_OFF in errors:
            return None
        error = errors.splitlines()[-1] if errors else f"pg_waldump exited with status {status}"
        if _NO_RECORD_BEGINS in error or _RECORD_IS_INVALID in error:
            return error
        # The server could replay records that the caller has not seen.
        raise BackupError(f"could not search the WAL between {Lsn(start)} and {Lsn(end)}: {error}. Try again")

    async def find_last(
        self, start: int, end: int, manager: str | None, is_wanted: Callable[[WalRecord], bool], progress: StageCallback
    ) -> WalRecord | None:
        """Return the last wanted record between two LSNs, reading backward so that a recent one is found quickly."""
        size = self.archive.segment_bytes
        found: WalRecord | None = None

        def keep(record: WalRecord) -> None:
            nonlocal found
            found = record if is_wanted(record) else found

        low = end
        high = end
        count = 1
        while low > start and found is None:
            progress("Searching the WAL", (end - low) / (end - start))
            low = max(start, ((low - 1) // size + 1 - count) * size)
            await self.retain(range(low // size, (high - 1) // size + 1))
            error = await self.scan(low, high, manager, keep)
            if error is None:
                high = min(end, (low // size + 1) * size)  # overlap, for the record that crosses the boundary
            elif _NO_RECORD_BEGINS not in error or (low == start and end - start > size):
                damage = InvalidWalError(
                    f"could not read the WAL between {Lsn(low)} and {Lsn(high)}: {error}. Choose an earlier target"
                )
                damage.lsn = min(max([low, *map(Lsn.parse, _ERROR_LSN.findall(error))]), high - 1)
                raise damage
            count = min(2 * count, _MAX_SEARCH_SEGMENTS)
        return found

    def _locate(self, number: int) -> Path:
        size = self.archive.segment_bytes
        return self._directory / format_segment_name(self.archive.history.timeline, number * size, size)

    async def _download(self, number: int) -> Path:
        name = self.archive.get_segment_name(number)
        path = self._locate(number)
        async with self._slots:
            try:
                exists = await self._fetch(name, path)
            except BackupError as error:
                hint = f"If the segment is damaged, choose a target before {Lsn(number * self.archive.segment_bytes)}"
                raise type(error)(f"could not fetch WAL segment {name}: {str(error).rstrip('.')}. {hint}") from error
        if not exists:
            raise RepositoryDamageError(
                f"WAL segment {name} is missing from the archive. Check whether it has just expired"
            )
        if path.stat().st_size != self.archive.segment_bytes:
            raise RepositoryDamageError(
                f"WAL segment {name} is damaged: it has the wrong size. Choose an earlier target"
            )
        return path


@asynccontextmanager
async def open_archived_wal(
    archive: Archive, fetch: FetchSegment, installation: Installation, directory: Path
) -> AsyncIterator[ArchivedWal]:
    """Yield a cache in ``directory``, which is emptied first and removed afterwards."""
    await run_in_thread(shutil.rmtree, directory, ignore_errors=True)
    await run_in_thread(directory.mkdir, 0o700, parents=True)
    wal = ArchivedWal(archive, fetch, installation, directory)
    try:
        yield wal
    finally:
        await wal.retain(range(0))
        await run_in_thread(shutil.rmtree, directory, ignore_errors=True)
