"""Clients that write through the proxies while a test changes the hosts."""

import threading
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field

import psycopg

from tests.support.provision.workstation import DEADLINE_S


def wait_until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + DEADLINE_S
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.1)


@dataclass
class Writer:
    """A client of one proxy that is nearly always in a transaction."""

    dsn: str
    duration_s: float
    acknowledged: list[str] = field(default_factory=list)
    aborted: dict[str, str] = field(default_factory=dict)
    """The error of each row whose transaction had begun."""

    def run(self, stop: threading.Event) -> None:
        while not stop.wait(0.05):
            with suppress(psycopg.OperationalError), closing(psycopg.connect(self.dsn, autocommit=True)) as connection:
                while not stop.is_set():
                    self._write(connection)

    def _write(self, connection: psycopg.Connection) -> None:
        row = str(uuid.uuid4())
        connection.execute("BEGIN")  # a restarting proxy closes its clients here
        try:
            connection.execute("INSERT INTO writes SELECT %s::uuid FROM pg_sleep(%s)", (row, self.duration_s))
            connection.execute("COMMIT")
        except psycopg.Error as error:
            self.aborted[row] = str(error)
            raise
        self.acknowledged.append(row)


def wait_for_commits(writers: list[Writer]) -> None:
    counts = [(writer, len(writer.acknowledged)) for writer in writers]
    wait_until(lambda: all(len(writer.acknowledged) > count for writer, count in counts))


@contextmanager
def verified_load(dsns: Sequence[str]) -> Iterator[list[Writer]]:
    """Write through every DSN during the block, and check that each acknowledged row exists exactly once."""
    with psycopg.connect(dsns[0]) as connection:
        connection.execute("CREATE TABLE IF NOT EXISTS writes (id uuid); TRUNCATE writes")
    writers = [Writer(dsn, duration_s) for dsn in dsns for duration_s in (0.02, 0.2, 2.0)]
    stop = threading.Event()
    with ThreadPoolExecutor(len(writers)) as threads:
        results = threads.map(lambda writer: writer.run(stop), writers)
        try:
            wait_for_commits(writers)
            yield writers
            wait_for_commits(writers)
        finally:
            stop.set()
            list(results)
    acknowledged = sorted(row for writer in writers for row in writer.acknowledged)
    aborted = {row for writer in writers for row in writer.aborted}
    print(f"{len(acknowledged)} transactions were acknowledged, and {len(aborted)} were aborted")
    with psycopg.connect(dsns[0]) as connection:
        stored = [row for (row,) in connection.execute("SELECT id::text FROM writes")]
    assert sorted(row for row in stored if row not in aborted) == acknowledged
