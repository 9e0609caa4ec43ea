"""A program with a thread for each argument ``KIND/NUMBER=PORT``, which inserts single rows and never retries.

It connects as the variable WRITERS_DSN says, and prints the fields of each `Attempt` until its input ends.
"""

import itertools
import json
import os
import random
import sys
import threading
import time

import django
import psycopg
from django.conf import settings
from django.db import Error, connection, models
from psycopg.conninfo import conninfo_to_dict

_MAX_PAUSE_S = 0.1
_DSN = os.environ["WRITERS_DSN"]
_OPTIONS = conninfo_to_dict(_DSN)
_DATABASE = {"ENGINE": "django.db.backends.postgresql", "NAME": _OPTIONS.pop("dbname"), "OPTIONS": _OPTIONS}
settings.configure(DATABASES={"default": _DATABASE})
django.setup()


class _Entry(models.Model):  # type: ignore[misc]
    client = models.TextField()
    number = models.IntegerField()
    produced = models.BigAutoField(primary_key=True)

    class Meta:
        app_label = "drill"
        db_table = "entries"


class _Writer:
    def __init__(self, client: str, port: str) -> None:
        self._client = client
        self._port = port
        self._session: psycopg.Connection[tuple[int]] | None = None

    def _insert(self, number: int) -> int | None:
        if self._client.startswith("django"):
            entry = _Entry(client=self._client, number=number)
            entry.save()
            return int(entry.pk)
        if self._session is None or self._session.closed:
            self._session = psycopg.connect(_DSN, port=self._port, autocommit=True)
        returning = b" RETURNING produced" if self._client.startswith("returning") else b""
        cursor = self._session.execute(b"INSERT INTO entries VALUES (%s, %s)" + returning, (self._client, number))
        return cursor.fetchall()[0][0] if returning else None

    def run(self, stopping: threading.Event) -> None:
        for number in itertools.count(1):
            start_ms = time.time() * 1000
            seen = None
            sqlstate = None
            try:
                seen = self._insert(number)
            except (psycopg.Error, Error) as error:
                sqlstate = getattr(error.__cause__ or error, "sqlstate", None) or "disconnected"
                connection.close_if_unusable_or_obsolete()  # as Django does after each HTTP request
            line = json.dumps([self._client, number, start_ms, time.time() * 1000, seen, sqlstate])
            os.write(sys.stdout.fileno(), f"{line}\n".encode())  # sys.stdout is not thread-safe
            if stopping.wait(random.uniform(0, _MAX_PAUSE_S)):
                return


def main() -> None:
    stopping = threading.Event()
    for argument in sys.argv[1:]:
        threading.Thread(target=_Writer(*argument.split("=")).run, args=(stopping,)).start()
    sys.stdin.read()
    stopping.set()


if __name__ == "__main__":
    main()
