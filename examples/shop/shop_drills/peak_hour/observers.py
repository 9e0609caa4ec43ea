"""Observations of the hosts that do not involve Holdfast, and the clients that bypass the shop."""

import asyncio
import contextlib
import json
import os
import re
import socket
import subprocess
import sys
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import psycopg

from holdfast.core.model.errors import HoldfastError
from holdfast.postgres.session import Connection, connect
from holdfast_lab.drill.hosts.cluster import POSTGRES_PORT
from holdfast_lab.drill.hosts.host import Host
from holdfast_lab.drill.hosts.probes import PROBE_TIMEOUT_S
from shop_drills.peak_hour import ramp_clients
from shop_drills.peak_hour.checks import RAMP_CLIENTS, ServerSample

INVESTIGATOR_ADDRESS: Final = "10.77.0.2"
RAMP_STATEMENT: Final = "SELECT pg_sleep(0.4)"
"""Uses no CPU, so that its concurrency does not depend on the machine."""
_SAMPLE_QUERY: Final = """
SELECT NOT pg_is_in_recovery(), count(*) FROM pg_stat_get_activity(NULL) WHERE state = 'active' AND query = %s
"""
_SAMPLE_INTERVAL_S: Final = 0.25
_CLIENT_NICENESS: Final = -10
_RECONNECT_DELAY_S: Final = 0.5


def prioritize(pid: int) -> None:
    """Let a process run ahead of the hosts, as on a machine of its own. The fault must saturate only the database."""
    os.setpriority(os.PRIO_PROCESS, pid, _CLIENT_NICENESS)
    with contextlib.suppress(FileNotFoundError):  # with autogroups, only that of the session counts (sched(7))
        Path(f"/proc/{pid}/autogroup").write_text(str(_CLIENT_NICENESS))


async def repeat_until_lost(session: Connection, statement: str) -> None:
    """Run a statement without a pause until the server or the proxy fails it, and close the session."""
    with contextlib.suppress(psycopg.OperationalError):
        async with session:
            while True:
                await session.execute(statement.encode())


async def run_ramp_clients(dsn: str) -> None:
    """Repeat `RAMP_STATEMENT` in `RAMP_CLIENTS` sessions until cancelled. Raises `HoldfastError` if they end."""
    process = await asyncio.create_subprocess_exec(
        sys.executable, ramp_clients.__file__, stdin=subprocess.PIPE, start_new_session=True
    )
    assert process.stdin is not None
    try:
        prioritize(process.pid)
        process.stdin.write(json.dumps([dsn, RAMP_STATEMENT, RAMP_CLIENTS]).encode() + b"\n")
        status = await process.wait()
        raise HoldfastError(f"the clients that measure the ramp exited with status {status}")
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        process.stdin.close()
        await process.wait()


async def probe_background_class(dsn: str, errors: list[str]) -> None:
    """Run a non-essential statement twice a second until cancelled, and append its errors to ``errors``."""
    options = "-c holdfast.class=background -c holdfast.survivable_errors=on"
    while True:
        with contextlib.suppress(psycopg.OperationalError):
            async with await psycopg.AsyncConnection.connect(dsn, autocommit=True, options=options) as session:
                while not session.closed:
                    try:
                        await session.execute("SELECT max(id) FROM products", prepare=False)
                    except psycopg.OperationalError as error:
                        errors.append(f"{error.sqlstate} {error.diag.message_primary}")
                    await asyncio.sleep(_RECONNECT_DELAY_S)
        await asyncio.sleep(_RECONNECT_DELAY_S)


async def sample_server(dsn: str, samples: list[ServerSample]) -> None:
    """Append to ``samples`` until cancelled."""
    while True:
        with contextlib.suppress(psycopg.Error):
            async with await connect(dsn, {}, close_on_cancel=True) as session:
                while True:
                    started_s = time.monotonic()
                    (row,) = await (await session.execute(_SAMPLE_QUERY, (RAMP_STATEMENT,))).fetchall()
                    samples.append(ServerSample(started_s, time.monotonic(), *row))
                    await asyncio.sleep(_SAMPLE_INTERVAL_S)
        await asyncio.sleep(_SAMPLE_INTERVAL_S)


def accepts_connection(server: Host, source_address: str = "") -> bool:
    """Return whether PostgreSQL's port completes a TCP handshake. Blocks."""
    try:
        socket.create_connection((server.address, POSTGRES_PORT), PROBE_TIMEOUT_S, (source_address, 0)).close()
    except OSError:
        return False
    return True


def is_filtered(server: Host) -> bool:
    """Return whether a client is refused between two connections of the investigator. A closed port refuses both."""
    return (
        accepts_connection(server, INVESTIGATOR_ADDRESS)
        and not accepts_connection(server)
        and accepts_connection(server, INVESTIGATOR_ADDRESS)
    )


def list_connections(host: Host, server: Host) -> set[str]:
    """Return the sockets on ``host`` that are connected to PostgreSQL on ``server``, as /proc names them. Blocks."""
    command = host.wrap_command("ss", "-Htne", "state", "established", "dst", f"{server.address}:{POSTGRES_PORT}")
    return {f"socket:[{inode}]" for inode in re.findall(r"ino:(\d+)", subprocess.check_output(command, text=True))}


def list_open_files(pids: Iterable[int]) -> set[str]:
    """Return the targets of the processes' descriptors. Unlike ``ss``, this shows a socket that its peer has reset."""
    targets = set()
    for pid in pids:
        for descriptor in Path(f"/proc/{pid}/fd").glob("*"):
            with contextlib.suppress(OSError):  # it has just been closed
                targets.add(os.readlink(descriptor))
    return targets
