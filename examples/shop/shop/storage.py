"""Storage for reports that checks fencing tokens. An SQLite file stands in for a service with conditional writes."""

import contextlib
import sqlite3
from pathlib import Path

from shop.settings import enabled, settings

FILE_NAME = "reports.sqlite"


class StaleToken(Exception):
    """The refusal of a write, because a later holder of the lease has already written."""


def put(name: str, content: str, token: tuple[int, int]) -> None:
    """Replace a report, or raise `StaleToken` if it was written with a higher token."""
    with contextlib.closing(sqlite3.connect(Path(settings.data_dir, FILE_NAME), timeout=30)) as storage, storage:
        storage.execute("CREATE TABLE IF NOT EXISTS reports (name TEXT PRIMARY KEY, content TEXT, epoch, counter)")
        # The comparison and the write are one statement: a client can be suspended between any two.
        written = storage.execute(
            """
            INSERT INTO reports VALUES (?, ?, ?, ?) ON CONFLICT DO UPDATE
            SET content = excluded.content, epoch = excluded.epoch, counter = excluded.counter
            WHERE (excluded.epoch, excluded.counter) >= (epoch, counter) OR NOT ?
            """,
            (name, content, *token, enabled("fencing")),
        )
        if not written.rowcount:
            raise StaleToken(f"could not write {name}: its last writer had a higher token than {token}")
