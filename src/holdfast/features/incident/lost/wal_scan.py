"""Reading of divergent WAL, and of as much earlier WAL as its transactions need."""

import asyncio
import contextlib
import tempfile
from dataclasses import dataclass
from pathlib import Path

from holdfast.core.model.errors import HostEnvironmentError, PostgresError
from holdfast.core.model.lsn import Lsn
from holdfast.features.incident.lost.salvage.spool import BATCH_ITEMS, Spool
from holdfast.postgres.instance import Instance
from holdfast.postgres.rejoin import ProgressCallback
from holdfast.postgres.wal.control_file import build_waldump_arguments
from holdfast.postgres.wal.timelines import DivergencePoint, format_segment_name, parse_segment_number
from holdfast.postgres.wal.waldump import DivergentWalParser, LookBack
from holdfast.postgres.wal.waldump_runner import run_waldump, stream_waldump

_WINDOW_GROWTH = 4


@dataclass(frozen=True, slots=True)
class WalScan:
    """Reader of the consecutive ``segments`` of a stopped node, up to ``end``."""

    instance: Instance
    segments: list[Path]
    divergence: DivergencePoint
    end: Lsn
    segment_bytes: int

    async def run(self, spool: Spool | None, progress: ProgressCallback) -> tuple[DivergentWalParser, str]:
        """Return the parser with its results, and an error message if not all of the WAL could be read.

        Tuple locations go to ``spool``. Raises `PostgresError`, `HostEnvironmentError` or `OSError`.
        """
        if not self.segments:
            raise PostgresError(f"no WAL segments of timeline {self.divergence.timeline} remain")
        progress("listing lost transactions", None)
        with tempfile.TemporaryDirectory(prefix="wal-", dir=self.instance.layout.agent_dir) as name:
            directory = Path(name)
            await asyncio.to_thread(self._link_segments, directory)
            start, xids = await self._plan_look_back(directory)
            wal, error = await self._read(directory, start, xids, spool, progress)
            if start < self.divergence.lsn and wal.last_lsn < self.divergence.lsn:
                # Earlier WAL only adds writes. Without it, the transactions are listed as partial.
                wal, error = await self._read(directory, self.divergence.lsn, xids, spool, progress)
        if wal.last_lsn < self.divergence.lsn:
            raise PostgresError(f"pg_waldump could not read the divergent WAL: {error or 'it found no record'}")
        if self._oldest > self.divergence.lsn:
            return wal, f"WAL from {self.divergence.lsn} to {self._oldest} is missing. {error}".rstrip()
        return wal, error

    async def _read(
        self, directory: Path, start: Lsn, xids: set[int] | None, spool: Spool | None, progress: ProgressCallback
    ) -> tuple[DivergentWalParser, str]:
        """Parse the WAL from ``start`` to its end or its first unreadable record, and return any error too."""
        wal = DivergentWalParser(self.divergence.lsn, xids)

        async def feed(records: list[str]) -> None:
            wal.feed_batch(records)
            if len(wal.writes) >= BATCH_ITEMS:
                await _move_writes(wal, spool)
            progress("listing lost transactions", max(0, wal.last_lsn - start) / (self.end - start))

        arguments = self._build_arguments(directory, start, self.end)
        status, stderr = await stream_waldump(self.instance.installation, self.instance.user, arguments, feed)
        await _move_writes(wal, spool)
        return wal, "" if status == 0 else stderr or f"pg_waldump exited with status {status}"

    @property
    def _oldest(self) -> Lsn:
        return Lsn(parse_segment_number(self.segments[0].name, self.segment_bytes) * self.segment_bytes)

    async def _plan_look_back(self, directory: Path) -> tuple[Lsn, set[int] | None]:
        """Return the LSN from which to read, and the IDs of the lost transactions if all are known.

        These passes are cheap, because pg_waldump spends most of its time on the records that it prints.
        """
        look_back = LookBack()

        async def read(rmgr: str, first: Lsn, last: Lsn) -> bool:
            arguments = [f"--rmgr={rmgr}", *self._build_arguments(directory, first, last)]
            status, _ = await run_waldump(self.instance.installation, self.instance.user, arguments, look_back.feed)
            return status == 0

        start = max(self._oldest, self.divergence.lsn)
        xids = look_back.xids if await read("Transaction", start, self.end) else None
        window_start = start
        window_bytes = 1  # first the segment of the divergence point alone, in case the previous one is unreadable
        while window_start > self._oldest:
            wanted = max(int(self._oldest), self.divergence.lsn - window_bytes)
            window_start = Lsn(wanted - wanted % self.segment_bytes)  # after a switch, a segment's rest has no record
            window_bytes = max(self.segment_bytes, window_bytes * _WINDOW_GROWTH)
            look_back.start = None
            # Damage in older WAL must not prevent the listing.
            if await read("Standby", window_start, self.divergence.lsn):
                start = look_back.start or window_start
                if look_back.start is not None:
                    break
        return start, xids

    def _build_arguments(self, directory: Path, start: Lsn, end: Lsn) -> list[str]:
        return build_waldump_arguments(directory, self.divergence.timeline, start, end, self.segment_bytes)

    def _link_segments(self, directory: Path) -> None:
        """Name the segments after one timeline, because pg_waldump does not follow a timeline switch."""
        directory.chmod(0o755)
        for number, path in enumerate(self.segments):
            lsn = self._oldest + number * self.segment_bytes
            (directory / format_segment_name(self.divergence.timeline, lsn, self.segment_bytes)).symlink_to(path)


async def _move_writes(wal: DivergentWalParser, spool: Spool | None) -> None:
    if spool is not None:
        with contextlib.suppress(HostEnvironmentError):  # the listing continues, and the salvage gets the same error
            await spool.run(spool.add_writes, wal.writes)
    wal.writes.clear()
