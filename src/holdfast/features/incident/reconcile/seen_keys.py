"""Detection of duplicate ledger keys. The set is kept on disk because a ledger may not fit in memory."""

import sqlite3
from hashlib import blake2b
from types import TracebackType

from holdfast.features.incident.reconcile.rules import RowKey

_CACHE_SIZE_KIB = 32 * 1024


class SeenKeys:
    """Set of key digests in a private temporary SQLite database."""

    def __init__(self) -> None:
        self._db = sqlite3.connect("", isolation_level=None)
        self._db.execute(f"PRAGMA cache_size = -{_CACHE_SIZE_KIB}")
        self._db.execute("CREATE TABLE seen (digest BLOB PRIMARY KEY) WITHOUT ROWID")
        self._db.execute("BEGIN")

    def __enter__(self) -> SeenKeys:
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        self._db.close()

    def check_and_add(self, key: RowKey) -> bool:
        """Add the key and return True if it was already present."""
        digest = blake2b("\x00".join(key).encode(), digest_size=16).digest()
        return self._db.execute("INSERT OR IGNORE INTO seen VALUES (?)", (digest,)).rowcount == 0
