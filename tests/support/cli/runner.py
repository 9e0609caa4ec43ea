"""Run the command as people do: as a process."""

from __future__ import annotations

import functools
import json
import os
import select
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path

DEADLINE_S = 300


@functools.cache
def _template() -> socket.socket:
    """Where `template` takes requests; it ends with this process."""
    mine, its = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    script = Path(__file__).with_name("fork_server.py")
    with its:
        subprocess.Popen([sys.executable, script, str(its.fileno())], pass_fds=[its.fileno()], stdin=subprocess.DEVNULL)
    return mine


def holdfast(
    *arguments: object, environment: Mapping[str, str] | None = None, cwd: Path | None = None
) -> subprocess.CompletedProcess[str]:
    """Run ``holdfast`` to its end."""
    words = list(map(str, arguments))
    environ = {**os.environ, **(environment or {})}
    request = json.dumps({"words": words, "cwd": str(cwd or Path.cwd()), "environ": environ}).encode()
    told, tells = os.pipe()
    with tempfile.TemporaryFile() as output, tempfile.TemporaryFile() as errors, open(told, "rb") as answer:
        with open(tells, "wb") as status:
            socket.send_fds(_template(), [request], [output.fileno(), errors.fileno(), status.fileno()])
        command = int(answer.readline())
        if not select.select([answer], [], [], DEADLINE_S)[0]:
            os.kill(command, signal.SIGKILL)
            raise subprocess.TimeoutExpired(words, DEADLINE_S)
        code = int(answer.read())
        output.seek(0)
        errors.seek(0)
        return subprocess.CompletedProcess(words, code, output.read().decode(), errors.read().decode())


def assert_refused(done: subprocess.CompletedProcess[str], *words: str, status: int = 2) -> None:
    """One clear message with these words, no traceback, the exit status of bad input."""
    assert done.returncode == status, done.stderr
    assert "Traceback" not in done.stderr
    assert done.stderr.strip().splitlines()[-1].startswith("Error: "), done.stderr
    for word in words:
        assert word in done.stderr
