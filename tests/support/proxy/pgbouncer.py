"""A real PgBouncer process, for comparing admin console responses."""

import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psycopg

from holdfast_lab.sandbox.prerequisites import find_server_user
from tests.support.ports import free_port

PGBOUNCER = shutil.which("pgbouncer") or shutil.which("pgbouncer", path="/usr/sbin")


@contextmanager
def pgbouncer(settings: str = "", databases: str = "app = host=127.0.0.1 port=1") -> Iterator[int]:
    """Run PgBouncer and yield its port. The users ``admin`` and ``stats`` need no password."""
    assert PGBOUNCER is not None
    home = Path(tempfile.mkdtemp(prefix="holdfast-pgbouncer-"))
    port = free_port()
    users, config = home / "users", home / "pgbouncer.ini"
    users.write_text('"admin" "x"\n"stats" "x"\n')
    config.write_text(
        f"[databases]\n{databases}\n[pgbouncer]\nlisten_addr=127.0.0.1\nlisten_port={port}\nunix_socket_dir=\n"
        f"auth_type=trust\nauth_file={users}\nadmin_users=admin\nstats_users=stats\nlog_connections=0\nlog_disconnections=0\n{settings}\n"
    )
    home.chmod(0o755)
    process = subprocess.Popen([PGBOUNCER, str(config)], user=find_server_user(), stderr=subprocess.PIPE, cwd=home)
    try:
        _wait_until_up(process)
        yield port
    finally:
        process.kill()
        process.communicate()
        shutil.rmtree(home)


def _wait_until_up(process: subprocess.Popen[bytes]) -> None:
    assert process.stderr is not None
    log_lines = []
    for line in process.stderr:
        log_lines.append(line)
        if b"process up" in line:
            return
    raise AssertionError(b"".join(log_lines).decode())


@dataclass(frozen=True)
class Answer:
    """The parts of a response that must match between PgBouncer and the proxy."""

    status: str
    tag: str | None
    columns: list[tuple[str, int, int]]
    """Name, type OID and size of each column."""


async def answer(connection: psycopg.AsyncConnection[Any], sql: str) -> Answer:
    """Run a command with the simple query protocol."""
    try:
        cursor = await connection.execute(sql.encode())
    except psycopg.DatabaseError:
        return Answer("refused", None, [])
    result = cursor.pgresult
    assert result is not None
    columns = [((result.fname(i) or b"").decode(), result.ftype(i), result.fsize(i)) for i in range(result.nfields)]
    return Answer("done", (result.command_status or b"").decode(), columns)
