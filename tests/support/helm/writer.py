"""Clients that write to ``$DATABASE_URL`` until standard input ends, and append each outcome to a file.

A transaction inserts two rows with one ID. Each line is JSON: the ID, the monotonic time, and either ``committed`` or
the step that failed with its error. No transaction is retried.
"""

import json
import os
import sys
import threading
import time
import uuid

import psycopg

CLIENTS = 4
_THINK_TIME_S = 0.02


def _write(history: int, stop: threading.Event) -> None:
    connection = None
    while not stop.wait(_THINK_TIME_S):
        key = uuid.uuid4().hex
        message = ""
        try:
            step = "connect"
            connection = connection or psycopg.connect(os.environ["DATABASE_URL"], autocommit=True)
            step = "begin"
            connection.execute("BEGIN")
            step = "insert"
            for part in (1, 2):
                connection.execute("INSERT INTO writes VALUES (%s, %s)", (key, part))
                time.sleep(_THINK_TIME_S)
            step = "commit"
            connection.execute("COMMIT")
            step = "committed"
        except psycopg.Error as error:
            message = f"{error.sqlstate}: {error}"
            if connection is not None:
                connection.close()
            connection = None
        line = {"id": key, "client": threading.get_ident(), "at_s": time.monotonic(), "step": step, "error": message}
        os.write(history, json.dumps(line).encode() + b"\n")
        if step == "connect":
            stop.wait(0.2)


def main() -> None:
    history = os.open(sys.argv[1], os.O_WRONLY | os.O_APPEND)
    stop = threading.Event()
    for _ in range(CLIENTS):
        threading.Thread(target=_write, args=(history, stop)).start()
    sys.stdin.read()
    stop.set()


if __name__ == "__main__":
    main()
