"""Temporary SQLite database for all data of a salvage that grows with the number of rows.

Every query reads in index order, so that SQLite does not sort in the system's temporary directory.
"""

import asyncio
import sqlite3
import tempfile
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from holdfast.core.model.errors import HostEnvironmentError
from holdfast.core.model.lost_transactions import LostTransaction
from holdfast.features.incident.lost.salvage.steps import TransactionChanges
from holdfast.postgres.layout import get_free_bytes
from holdfast.postgres.wal.heap_records import UNKNOWN_OFFSET, RowWrite, TupleLocation

BATCH_ITEMS = 1000
_BUFFER_BYTES = 1024 * 1024
_PAGE_BYTES = 4096
_INSTRUCTIONS_PER_TICK = 1000
# A location is one integer: the relation's number, the block (32 bits) and the offset.
_OFFSET_BITS = 11
_OFFSET_MASK = (1 << _OFFSET_BITS) - 1
_RELATION_SHIFT = 32 + _OFFSET_BITS

_SCHEMA = f"""
PRAGMA page_size = {_PAGE_BYTES};
PRAGMA journal_mode = OFF;
PRAGMA synchronous = OFF;
PRAGMA secure_delete = OFF;
PRAGMA cache_size = -16384;
BEGIN;
CREATE TABLE writes (xid, old, new);
CREATE TABLE writers (xid INTEGER PRIMARY KEY, number);
CREATE TABLE changes (number INT, sequence INT, xid INT, old INT, new INT, is_ambiguous, PRIMARY KEY (number, sequence))
  WITHOUT ROWID;
CREATE INDEX by_new ON changes (new, number);
CREATE TABLE images (id INTEGER PRIMARY KEY, xmin INT, definition, data);
CREATE TABLE unread_inserts (location INTEGER PRIMARY KEY);
"""
"""``number`` identifies a transaction. An image's ``id`` is its location, negated for a before image."""
_SUMMARY_QUERY = f"""
SELECT count(*), count(old), group_concat(DISTINCT coalesce(new, old) >> {_RELATION_SHIFT}),
       max((SELECT max(number) FROM changes INDEXED BY by_new WHERE new = c.old AND number < c.number)),
       max((SELECT max(number) FROM changes INDEXED BY by_new
             WHERE new = c.old & ~{_OFFSET_MASK} AND number < c.number))
  FROM changes c WHERE number = ? AND coalesce(new, old) NOT NULL
"""
_CHANGES_QUERY = f"""
SELECT coalesce(new, old) >> {_RELATION_SHIFT}, xid, old, new, is_ambiguous, b.definition, b.data, a.definition, a.data
  FROM changes LEFT JOIN images b ON b.id = -old LEFT JOIN images a ON a.id = new AND a.xmin = xid
 WHERE number = ? AND coalesce(new, old) NOT NULL ORDER BY sequence
"""
_UNMATCHED_IMAGE_QUERY = f"""
SELECT id, definition, data FROM images
 WHERE id BETWEEN :block AND :block + {_OFFSET_MASK} AND xmin = :xid
   AND NOT EXISTS (SELECT 1 FROM changes INDEXED BY by_new WHERE new = id AND number = :number)
 ORDER BY id LIMIT 1
"""
_LACKS_BEFORE_IMAGE = "old NOT NULL AND NOT EXISTS (SELECT 1 FROM images WHERE id = -old)"


class Image(NamedTuple):
    """Row version: an index into `TupleReader.definitions`, and a line in the text format of COPY."""

    definition: int
    data: bytes

    @property
    def xmin(self) -> int:
        return int(self.data.split(b"\t", 2)[1])


class TupleChange(NamedTuple):
    """Insert (no ``old``), delete (no ``new``) or update of a row, with the images that could be read.

    ``is_ambiguous`` means that the WAL does not show whether the same transaction inserted the old version.
    """

    relation: str
    old: int | None
    new: int | None
    is_ambiguous: bool
    before: Image | None
    after: Image | None

    @property
    def has_unknown_offset(self) -> bool:
        return self.new is not None and self.new & _OFFSET_MASK == UNKNOWN_OFFSET


class Spool:
    """Tuple locations and row images. Call the methods that are not coroutines through `run` or `iter_batches`.

    The file has no name, so that not even a crash leaves rows behind. It uses at most a quarter of the free space.
    """

    def __init__(self, directory: Path) -> None:
        self.ticks = 0
        """Counter that increases while the database works."""
        self._directory = directory
        self._connection: sqlite3.Connection | None = None
        self._failure = ""
        self._is_cancelled = False
        self._relations = [""]  # no location may be 0, which is its own negative
        self._relation_numbers: dict[str, int] = {}
        self._images: list[tuple[int, int, int, bytes]] = []
        self._images_bytes = 0
        self._has_unread_inserts = False

    async def run[**P, T](self, function: Callable[P, T], *arguments: P.args, **keywords: P.kwargs) -> T:
        """Call a function in a thread. Raises `HostEnvironmentError` if the database fails or has failed before."""

        def call() -> T:
            if not self._failure:
                try:
                    self._store_images()
                    return function(*arguments, **keywords)
                except sqlite3.Error as error:
                    self._failure = f"could not write a temporary file in {self._directory}: {error}"
            raise HostEnvironmentError(self._failure)

        task = asyncio.ensure_future(asyncio.to_thread(call))
        try:
            return await asyncio.shield(task)
        except asyncio.CancelledError:
            self._is_cancelled = True
            await asyncio.gather(task, return_exceptions=True)
            raise

    async def iter_batches[T](self, items: Iterator[T], size: int = BATCH_ITEMS) -> AsyncIterator[list[T]]:
        """Consume a generator that uses the database. Raises the errors of `run`."""
        while batch := await self.run(lambda: list(islice(items, size))):
            yield batch
            if len(batch) < size:
                return

    async def add_image(self, location: TupleLocation, xmin: int, image: Image, *, is_before: bool) -> None:
        """Keep a row version until `clear_images`. Raises the errors of `run`."""
        packed = self._pack(location)
        self._images.append((-packed if is_before else packed, xmin, *image))
        self._images_bytes += len(image.data)
        self.ticks += 1
        if self._images_bytes > _BUFFER_BYTES:
            await self.run(self._store_images)

    async def close(self) -> None:
        if self._connection is not None:
            await asyncio.to_thread(self._connection.close)

    def add_writes(self, writes: Iterable[RowWrite]) -> None:
        """Append writes in WAL order."""
        rows = ((xid, old and self._pack(old), new and self._pack(new)) for xid, old, new in writes)
        self._database.executemany("INSERT INTO writes VALUES (?, ?, ?)", rows)

    def compute_net_changes(self, transactions: Sequence[LostTransaction]) -> int:
        """Collapse each transaction's writes to the same row, and return the number of changes and their locations.

        For example, an insert followed by an update becomes an insert. A transaction's number is its index.
        """
        execute = self._database.execute
        writers = ((xid, number) for number, t in enumerate(transactions) for xid in (t.xid, *t.subxids))
        self._database.executemany("INSERT OR IGNORE INTO writers VALUES (?, ?)", writers)
        writes = "SELECT number, w.rowid, xid, old, new FROM writes w CROSS JOIN writers USING (xid) ORDER BY w.rowid"
        for number, sequence, xid, old, new in execute(writes):
            earlier = None if old is None else self._find_creator(old, number)
            if earlier is None:
                is_ambiguous = old is not None and self._find_creator(old & ~_OFFSET_MASK, number) is not None
                change = (number, sequence, xid, old, new, is_ambiguous)
                execute("INSERT INTO changes VALUES (?, ?, ?, ?, ?, ?)", change)
            else:
                update = "UPDATE changes SET xid = ?, new = ? WHERE number = ? AND sequence = ?"
                execute(update, (xid, new, number, earlier))
        execute("DELETE FROM writes")
        return int(execute("SELECT count(coalesce(new, old)) + count(old) + count(new) FROM changes").fetchone()[0])

    def summarize(self, transactions: Iterable[LostTransaction], first_number: int = 0) -> Iterator[TransactionChanges]:
        """Yield the summaries of consecutive transactions."""
        for number, transaction in enumerate(transactions, first_number):
            count, before_count, relations, *creators = self._database.execute(_SUMMARY_QUERY, (number,)).fetchone()
            names = tuple(self._relations[int(text)] for text in relations.split(",")) if relations else ()
            depends_on = max((creator for creator in creators if creator is not None), default=-1)
            yield TransactionChanges(transaction, number, count, before_count, names, depends_on)

    def iter_locations(self, first: int, last: int, *, is_before: bool) -> Iterator[TupleLocation]:
        """Yield the old or new locations of the transactions from number ``first`` to ``last``."""
        column = "old" if is_before else "new"
        query = f"SELECT {column} FROM changes WHERE number BETWEEN ? AND ? AND +{column} NOT NULL"
        for (packed,) in self._database.execute(query, (first, last)):
            yield self._unpack(packed)

    def find_missing(self, first: int, last: int, relations: set[str]) -> int | None:
        """Return the first transaction in the range that lacks a before image in one of the ``relations``."""
        query = f"SELECT number, old FROM changes WHERE number BETWEEN ? AND ? AND {_LACKS_BEFORE_IMAGE} ORDER BY 1"
        rows = self._database.execute(query, (first, last))
        return next((number for number, old in rows if self._unpack(old).relation in relations), None)

    def iter_missing(self, first: int, last: int) -> Iterator[TupleLocation]:
        """Yield the locations of the range's missing before images, in the blocks that ``first`` changed."""
        query = f"""
            SELECT old FROM changes WHERE number BETWEEN :first AND :last AND {_LACKS_BEFORE_IMAGE}
               AND (number = :first OR old >> {_OFFSET_BITS} IN (
                    SELECT old >> {_OFFSET_BITS} FROM changes WHERE number = :first))"""
        for (packed,) in self._database.execute(query, {"first": first, "last": last}):
            yield self._unpack(packed)

    def iter_changes(self, number: int) -> Iterator[TupleChange]:
        """Yield a transaction's changes in order. Call this once, after its images have been added."""
        for relation, xid, old, new, is_ambiguous, *images in self._database.execute(_CHANGES_QUERY, (number,)):
            before = None if images[0] is None else Image(*images[:2])
            after = None if images[2] is None else Image(*images[2:])
            change = TupleChange(self._relations[relation], old, new, bool(is_ambiguous), before, after)
            if change.has_unknown_offset:
                change = change._replace(after=self._take_unmatched_image(new, xid, number))
            self.ticks += 1
            yield change

    def clear_images(self) -> None:
        self._database.execute("DELETE FROM images")

    def add_unread_insert(self, location: int) -> None:
        """Remember the latest version of an inserted row, of which no version could be read so far."""
        self._has_unread_inserts = True
        self._database.execute("INSERT OR IGNORE INTO unread_inserts VALUES (?)", (location,))

    def remove_unread_insert(self, location: int | None) -> bool:
        """Forget such a version, and return whether it was one."""
        if not self._has_unread_inserts:
            return False
        return self._database.execute("DELETE FROM unread_inserts WHERE location = ?", (location,)).rowcount > 0

    @property
    def _database(self) -> sqlite3.Connection:
        if self._connection is None:
            try:
                max_pages = max(1, get_free_bytes(self._directory) // 4 // _PAGE_BYTES)
                with tempfile.NamedTemporaryFile(prefix="spool-", dir=self._directory) as file:
                    self._connection = sqlite3.connect(file.name, isolation_level=None, check_same_thread=False)
                    self._connection.executescript(f"{_SCHEMA} PRAGMA max_page_count = {max_pages};")
            except OSError as error:
                raise sqlite3.OperationalError(error.strerror) from error
            self._connection.set_progress_handler(self._tick, _INSTRUCTIONS_PER_TICK)
        return self._connection

    def _tick(self) -> bool:
        self.ticks += 1
        return self._is_cancelled

    def _store_images(self) -> None:
        self._database.executemany("INSERT OR IGNORE INTO images VALUES (?, ?, ?, ?)", self._images)
        self._images.clear()
        self._images_bytes = 0

    def _find_creator(self, location: int, number: int) -> int | None:
        query = "SELECT max(sequence) FROM changes INDEXED BY by_new WHERE new = ? AND number = ?"
        sequence: int | None = self._database.execute(query, (location, number)).fetchone()[0]
        return sequence

    def _take_unmatched_image(self, block: int, xid: int, number: int) -> Image | None:
        """Remove and return the next row that ``xid`` wrote in a block, at an offset that the WAL does not name."""
        row = self._database.execute(_UNMATCHED_IMAGE_QUERY, {"block": block, "xid": xid, "number": number}).fetchone()
        if row is None:
            return None
        self._database.execute("DELETE FROM images WHERE id = ?", row[:1])
        return Image(*row[1:])

    def _pack(self, location: TupleLocation) -> int:
        number = self._relation_numbers.setdefault(location.relation, len(self._relations))
        if number == len(self._relations):
            self._relations.append(location.relation)
        return number << _RELATION_SHIFT | location.block << _OFFSET_BITS | location.offset

    def _unpack(self, packed: int) -> TupleLocation:
        block = packed >> _OFFSET_BITS & 0xFFFFFFFF
        return TupleLocation(self._relations[packed >> _RELATION_SHIFT], block, packed & _OFFSET_MASK)
