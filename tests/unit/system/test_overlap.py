"""The main process of a service that restarts with an overlap. The test takes the place of systemd."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from holdfast.system import overlap

PROGRAM = """
import os, signal, sys
os.environ["LISTEN_PID"] = str(os.getpid())
exec(sys.argv[1])
continue_in_child()
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGHUP})
print(can_detach(), os.environ["LISTEN_PID"] == str(os.getpid()), *predecessor_sockets, flush=True)
for line in sys.stdin:
    print(eval(line), flush=True)
"""


class Service:
    def __init__(self, process: subprocess.Popen[str]) -> None:
        self.main = process
        self.greeting = self.read()

    def read(self) -> str:
        assert self.main.stdout is not None
        return str(self.main.stdout.readline().strip())

    def evaluate(self, expression: str) -> str:
        print(expression, file=self.main.stdin, flush=True)
        return self.read()


@pytest.fixture
def service(tmp_path: Path) -> Iterator[Service]:
    (tmp_path / "replaced-1").touch()
    variables = {overlap.ENABLING_VARIABLE: "yes", "RUNTIME_DIRECTORY": f"{tmp_path}:/other", "NOTIFY_SOCKET": "@a"}
    command = [sys.executable, "-c", PROGRAM, f"from {overlap.__name__} import *"]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True, env=os.environ | variables) as process:
        yield Service(process)


def test_detached_process_outlives_the_main_one_for_a_limited_time(service: Service, tmp_path: Path) -> None:
    assert service.greeting == f"True True {tmp_path}/replaced-1"
    assert int((tmp_path / "main.pid").read_text()) == service.main.pid
    assert Path(service.evaluate("choose_socket_path()")).match(f"{tmp_path}/replaced-*")
    assert service.evaluate("forget_predecessor(*predecessor_sockets), predecessor_sockets") == "(None, set())"
    assert not (tmp_path / "replaced-1").exists()
    service.main.send_signal(signal.SIGHUP)
    assert service.evaluate("signal.sigwait({signal.SIGHUP}).name, has_early_restart()") == "('SIGHUP', False)"
    service.evaluate("detach(600)")
    assert service.main.wait() == 0
    assert service.evaluate("can_detach(), detach(1), 'NOTIFY_SOCKET' in os.environ") == "(False, None, False)"
    assert 1 < float(service.evaluate("signal.getitimer(signal.ITIMER_REAL)[0]")) <= 600


@pytest.mark.parametrize(
    ("number", "status"), [(signal.SIGTERM, 0), (signal.SIGUSR1, 128 + signal.SIGUSR1), (signal.SIGKILL, -9)]
)
def test_signal_for_the_main_process_ends_both(service: Service, number: int, status: int) -> None:
    service.main.send_signal(number)
    assert (service.main.wait(), service.read()) == (status, "")


@pytest.mark.parametrize("status", [0, 3])
def test_main_process_exits_with_the_status_of_its_child(service: Service, status: int) -> None:
    service.evaluate(f"os._exit({status})")
    assert service.main.wait() == status
