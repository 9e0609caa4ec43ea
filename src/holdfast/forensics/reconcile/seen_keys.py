"""Which keys of a ledger were seen before: kept on disk, for it may have more entries than fit into memory."""

from __future__ import annotations

import sqlite3
from hashlib import blake2b
from types import TracebackType

from holdfast.forensics.reconcile.rules import RowKey

_CACHE_SIZE_KIB = 32 * 1024


class SeenKeys:
    """Digests of keys, in a file that nobody else can open and that is gone when this is closed."""

    def __init__(self) -> None:
        self._db = sqlite3.connect("", isolation_level=None)
        self._db.execute(f"PRAGMA cache_size = -{_CACHE_SIZE_KIB}")
        self._db.execute("PRAGMA journal_mode = OFF")
        self._db.execute("CREATE TABLE seen (digest BLOB PRIMARY KEY) WITHOUT ROWID")
        self._db.execute("BEGIN")

    def __enter__(self) -> SeenKeys:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self._db.close()

    def check_and_add(self, key: RowKey) -> bool:
        """Whether it was here before; it is noted."""
        digest = blake2b("\x00".join(key).encode(), digest_size=16).digest()
        return self._db.execute("INSERT OR IGNORE INTO seen VALUES (?)", (digest,)).rowcount == 0
