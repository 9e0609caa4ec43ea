"""Running the ``holdfast`` command as a separate process."""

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
def _fork_server() -> socket.socket:
    """Start fork_server.py, which exits with this process, and return its request socket."""
    mine, its = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    script = Path(__file__).with_name("fork_server.py")
    with its:
        subprocess.Popen([sys.executable, script, str(its.fileno())], pass_fds=[its.fileno()], stdin=subprocess.DEVNULL)
    return mine


def holdfast(
    *arguments: object, environment: Mapping[str, str] | None = None, cwd: Path | None = None
) -> subprocess.CompletedProcess[str]:
    """Run ``holdfast`` and wait for it to exit."""
    argv = list(map(str, arguments))
    environ = {**os.environ, **(environment or {})}
    request = json.dumps({"arguments": argv, "cwd": str(cwd or Path.cwd()), "environ": environ}).encode()
    read_fd, write_fd = os.pipe()
    with tempfile.TemporaryFile() as output, tempfile.TemporaryFile() as errors, open(read_fd, "rb") as answer:
        with open(write_fd, "wb") as status:
            socket.send_fds(_fork_server(), [request], [output.fileno(), errors.fileno(), status.fileno()])
        command = int(answer.readline())
        if not select.select([answer], [], [], DEADLINE_S)[0]:
            os.kill(command, signal.SIGKILL)
            raise subprocess.TimeoutExpired(argv, DEADLINE_S)
        code = int(answer.read())
        output.seek(0)
        errors.seek(0)
        return subprocess.CompletedProcess(argv, code, output.read().decode(), errors.read().decode())


def assert_refused(done: subprocess.CompletedProcess[str], *fragments: str, status: int = 2) -> None:
    """Assert that the command failed with ``status``, without a traceback, and with these fragments in its error."""
    assert done.returncode == status, done.stderr
    assert "Traceback" not in done.stderr
    assert done.stderr.strip().splitlines()[-1].startswith("Error: "), done.stderr
    for fragment in fragments:
        assert fragment in done.stderr
