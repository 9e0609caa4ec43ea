"""Interrupting ./holdfast while it creates the environment."""

import signal
import socket

import pytest

from holdfast_lab.sandbox.processes import ProcessHandle, find_descendants
from tests.support.launcher.fixtures import Clone


@pytest.mark.parametrize(("number", "status"), [(signal.SIGTERM, 143), (signal.SIGHUP, 129)])
def test_signal_stops_installer_and_removes_partial_environment(
    clone: Clone, number: signal.Signals, status: int
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent_index:
        clone.use_index(f"http://127.0.0.1:{silent_index.getsockname()[1]}/simple")
        launcher = clone.start("status")
        silent_index.settimeout(120)
        connection, _ = silent_index.accept()  # the installer is now running
        with connection:
            installers = [p for p in map(ProcessHandle.from_pid, find_descendants(launcher.pid)) if p is not None]
            assert installers
            launcher.send_signal(number)
            _, errors = launcher.communicate(timeout=120)
    assert launcher.returncode == status, errors
    assert all(installer.wait(120) for installer in installers)  # init may be slow to reap them
    assert clone.environments == []
    assert "Traceback" not in errors
