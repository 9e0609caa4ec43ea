"""Restarting, adopting and stopping processes by the supervisor."""

import shutil
import signal
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path

import pytest

from tests.support.sandbox.fixtures import processes_below
from tests.support.sandbox.supervision import DEADLINE_S, DEAF, SHORT_LIVED, Supervised, stand_in, until


def test_killed_process_is_restarted(place: Path) -> None:
    supervised = Supervised(place, stand_in(place, "a"), stand_in(place, "b"))
    supervisor = supervised.start()
    first, other = supervised.process("a"), supervised.process("b")
    first.send_signal(signal.SIGKILL)
    until(lambda: supervised.all_run() and supervised.process("a") != first, "a runs again")
    assert supervised.state().processes["a"].restarts == 1
    assert supervised.state().processes["a"].last_status == -signal.SIGKILL
    assert supervised.process("b") == other
    supervisor.terminate()
    assert supervisor.wait(DEADLINE_S) == 0


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP])
def test_signal_stops_processes_in_stage_order(place: Path, number: signal.Signals) -> None:
    supervised = Supervised(
        place, stand_in(place, "etcd", stage=2), stand_in(place, "agent", stage=1), stand_in(place, "proxy", stage=0)
    )
    supervisor = supervised.start()
    supervisor.send_signal(number)
    assert supervisor.wait(DEADLINE_S) == 0
    assert supervised.ended() == ["proxy", "agent", "etcd"]
    assert processes_below(place) == []
    assert not supervised.files.state.exists()


def test_tied_supervisor_stops_at_end_of_stdin(place: Path) -> None:
    supervised = Supervised(place, stand_in(place, "a"))
    supervisor = supervised.start("--tied")
    assert supervisor.stdin is not None
    supervisor.stdin.close()
    assert supervisor.wait(DEADLINE_S) == 0
    assert processes_below(place) == []
    assert supervised.root.exists()


def test_killing_owner_removes_processes_and_directory(place: Path) -> None:
    supervised = Supervised(place, stand_in(place, "a"), stand_in(place, "deaf", DEAF))
    code = (
        "import subprocess, sys, signal\n"
        "subprocess.Popen([sys.executable, '-m', 'holdfast.cli', 'supervise', sys.argv[1], '--tied', '--remove'],"
        " stdin=subprocess.PIPE, start_new_session=True)\n"
        "signal.pause()"
    )
    owner = subprocess.Popen([sys.executable, "-c", code, str(supervised.root)])
    until(supervised.all_run, "all run")
    owner.kill()
    owner.wait(DEADLINE_S)
    until(lambda: not supervised.root.exists(), "the directory is removed")
    until(lambda: processes_below(place) == [], "nothing runs")


def test_keep_command_detaches_tied_supervisor(place: Path) -> None:
    supervised = Supervised(place, stand_in(place, "a"))
    supervisor = supervised.start("--tied", "--remove")
    assert supervisor.stdin is not None
    supervisor.stdin.write(b"keep\n")
    supervisor.stdin.close()
    until(lambda: "supervisor.detached" in supervised.files.log.read_text(), "the supervisor detaches")
    assert supervised.all_run()
    supervisor.terminate()
    assert supervisor.wait(DEADLINE_S) == 0
    assert supervised.root.exists()


def test_process_ignoring_sigterm_is_killed(place: Path) -> None:
    supervised = Supervised(place, stand_in(place, "deaf", DEAF, stop_ms=200))
    supervisor = supervised.start()
    supervisor.terminate()
    assert supervisor.wait(DEADLINE_S) == 0
    assert processes_below(place) == []


def test_new_supervisor_adopts_running_processes(place: Path) -> None:
    supervised = Supervised(place, stand_in(place, "a"), stand_in(place, "b"))
    killed = supervised.start()
    a, b = supervised.process("a"), supervised.process("b")
    killed.kill()
    killed.wait(DEADLINE_S)
    b.send_signal(signal.SIGKILL)
    assert b.wait(DEADLINE_S)
    supervisor = supervised.start()
    assert supervised.process("a") == a
    assert supervised.state().processes["a"].adopted
    assert supervised.process("b") != b
    a.send_signal(signal.SIGKILL)
    until(lambda: supervised.all_run() and supervised.process("a") != a, "an adopted process is started again, too")
    supervisor.terminate()
    assert supervisor.wait(DEADLINE_S) == 0
    assert processes_below(place) == []


def test_process_started_with_extra_arguments_is_adopted(place: Path) -> None:
    spec = replace(stand_in(place, "a"), extra=("--once",))
    supervised = Supervised(place, spec)
    killed = supervised.start()
    a = supervised.process("a")
    killed.kill()
    killed.wait(DEADLINE_S)
    supervised = Supervised(place, replace(spec, extra=()))
    supervisor = supervised.start()
    assert supervised.process("a") == a
    supervisor.terminate()
    assert supervisor.wait(DEADLINE_S) == 0
    assert processes_below(place) == []


def test_supervisor_stops_when_directory_is_removed(place: Path) -> None:
    supervised = Supervised(place, stand_in(place, "a"), stand_in(place, "b"))
    supervisor = supervised.start()
    a = supervised.process("a")
    shutil.rmtree(supervised.root)
    a.send_signal(signal.SIGKILL)
    assert supervisor.wait(DEADLINE_S) == 0
    assert processes_below(place) == []


def test_second_supervisor_is_refused(place: Path) -> None:
    supervised = Supervised(place, stand_in(place, "a"))
    first = supervised.start()
    second = subprocess.run(
        [sys.executable, "-m", "holdfast.cli", "supervise", str(supervised.root)],
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert second.returncode == 1
    assert "another supervisor already runs the cluster" in second.stderr
    assert supervised.all_run()
    first.terminate()
    assert first.wait(DEADLINE_S) == 0


def test_crashing_process_is_restarted_with_backoff(place: Path) -> None:
    supervised = Supervised(place, stand_in(place, "a"))
    spec = stand_in(place, "short", SHORT_LIVED)
    supervised = Supervised(place, stand_in(place, "a"), spec)
    command = [sys.executable, "-m", "holdfast.cli", "supervise", str(supervised.root)]
    began_at = time.monotonic()
    supervisor = subprocess.Popen(command, stderr=subprocess.DEVNULL, start_new_session=True)
    until(lambda: (s := supervised.state().processes.get("short")) is not None and s.restarts >= 5, "five restarts")
    assert time.monotonic() - began_at >= (10 + 20 + 40 + 50) / 1000
    assert supervised.state().processes["short"].last_status == 7
    supervisor.terminate()
    assert supervisor.wait(DEADLINE_S) == 0


def test_missing_program_is_reported_in_its_log(place: Path) -> None:
    missing = replace(stand_in(place, "missing"), command=(str(place / "nowhere"),))
    supervised = Supervised(place, missing)
    supervisor = subprocess.Popen(
        [sys.executable, "-m", "holdfast.cli", "supervise", str(supervised.root)],
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    )
    log = Path(missing.log_file)
    until(lambda: log.exists() and "cannot be started" in log.read_text(), "the error is logged")
    supervisor.terminate()
    assert supervisor.wait(DEADLINE_S) == 0
