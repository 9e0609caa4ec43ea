"""Duration of COPY of narrow rows, for which the cost of each message matters most."""

import os
import statistics
import subprocess
import tempfile
import time
from collections import defaultdict
from collections.abc import Mapping
from functools import partial
from pathlib import Path

import psycopg
from psycopg.conninfo import conninfo_to_dict, make_conninfo

_ROW_WISE_DIVISOR = 10
"""psycopg sends fewer rows, because it needs a system call for each."""


def measure_copy(bin_dir: Path, routes: Mapping[str, str], rows: int) -> dict[tuple[str, str], float]:
    """Return median seconds, including the login, by load and route. ``routes`` maps names to connection strings."""
    samples: dict[tuple[str, str], list[float]] = defaultdict(list)
    names = list(routes)
    with tempfile.TemporaryDirectory() as directory, psycopg.connect(routes[names[0]], autocommit=True) as connection:
        data = Path(directory, "rows")
        data.write_text("".join(f"{number}\n" for number in range(rows)))
        connection.execute("CREATE TABLE copy_target (n int); CREATE TABLE copy_source (n int)")
        _run_psql(bin_dir, f"\\copy copy_source FROM '{data}'", routes[names[0]])
        connection.execute("VACUUM FREEZE copy_source")  # otherwise the first reader would set the hint bits
        loads = {
            "COPY TO": partial(_run_psql, bin_dir, "COPY copy_source TO STDOUT"),
            "COPY FROM": partial(_run_psql, bin_dir, f"\\copy copy_target FROM '{data}'"),
            "Row-wise COPY FROM": partial(_send_rows, rows // _ROW_WISE_DIVISOR),
        }
        for load, run in loads.items():
            for first in range(len(names)):  # each route is the first once
                for route in names[first:] + names[:first]:
                    connection.execute("TRUNCATE copy_target")
                    started_s = time.monotonic()
                    run(routes[route])
                    samples[load, route].append(time.monotonic() - started_s)
    return {key: statistics.median(durations) for key, durations in samples.items()}


def _run_psql(bin_dir: Path, command: str, dsn: str) -> None:
    parameters = conninfo_to_dict(dsn)
    environment = {**os.environ, "PGPASSWORD": str(parameters.pop("password"))}
    arguments = [str(bin_dir / "psql"), "--no-psqlrc", f"--command={command}", make_conninfo("", **parameters)]
    subprocess.run(arguments, env=environment, stdout=subprocess.DEVNULL, check=True)


def _send_rows(rows: int, dsn: str) -> None:
    with psycopg.connect(dsn, autocommit=True) as client, client.cursor().copy("COPY copy_target FROM STDIN") as copy:
        for number in range(rows):
            copy.write(b"%d\n" % number)  # one CopyData message
