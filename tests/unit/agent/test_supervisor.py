"""The supervisor, with shell scripts in the place of the agent."""

import json
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from holdfast.agent import supervisor
from holdfast.postgres.process import Postmaster
from tests.support.agent.context import fake, returning


def supervise(directory: Path, script: str) -> subprocess.Popen[bytes]:
    command = [sys.executable, "-m", "holdfast.agent.supervisor", ".", "startup.log", ".", "/bin/sh", "-c", script]
    return subprocess.Popen(command, cwd=directory, stdout=subprocess.PIPE)


def test_crash_is_restarted_but_a_configuration_error_is_not_and_new_lines_are_copied(tmp_path: Path) -> None:
    (tmp_path / "postgresql-1.log").write_text("old\n")
    script = """
        if mkdir crashed; then echo first >> postgresql-1.log; kill -9 $$; fi
        echo second > postgresql-2.log; exit 2
    """
    with supervise(tmp_path, script) as process:
        assert process.communicate()[0] == b"first\nsecond\n"
    assert process.returncode == 2


def test_blocked_output_delays_neither_sigterm_nor_the_exit(tmp_path: Path) -> None:
    script = "trap 'exit 0' TERM; seq 200000 > startup.log; while sleep 0.05; do :; done"
    with supervise(tmp_path, script) as process:
        assert process.stdout is not None
        process.stdout.readline()
        process.terminate()
        assert process.wait() == 0


@pytest.mark.parametrize(
    ("runs", "stopped_in_pause", "status", "pauses_s", "stops_server"),
    [
        ([(1, 0, False)], None, 0, [], False),
        ([(1, 1, False), (1, 2, False)], None, 2, [0.1], False),
        ([(1, 0, True)], None, 0, [], True),
        ([(1, -9, True)], None, 137, [], True),
        ([(1, 1, False)] * 2, 2, 1, [0.1, 0.2], True),
        ([(30, -1, False)] * 8 + [(31, -1, False)], 9, 129, [0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 5, 5, 0.1], True),
    ],
)
def test_agent_is_restarted_after_growing_pauses_and_only_a_stop_ends_the_server(
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    runs: list[tuple[int, int, bool]],
    stopped_in_pause: int | None,
    status: int,
    pauses_s: list[float],
    stops_server: bool,
) -> None:
    """Each run has a duration in seconds, an exit status, and whether it was asked to stop."""
    clock_s = [1000]
    pauses: list[float] = []
    stops: list[str] = []

    def run_agent(command: list[str]) -> tuple[int, bool]:
        duration_s, exit_status, is_stopping = runs[len(pauses)]
        clock_s[0] += duration_s
        return exit_status, is_stopping

    def wait_for_signal(signals: object, timeout_s: float) -> object:
        pauses.append(timeout_s)
        return signal.SIGTERM if len(pauses) == stopped_in_pause else None

    (tmp_path / "postmaster.pid").touch()
    postmaster = fake(pid=7, stop=returning(lambda mode, *_: stops.append(mode)))
    monkeypatch.setattr(Postmaster, "find", lambda data_dir, exited: postmaster)
    monkeypatch.setattr("holdfast.system.logging_setup.configure_quiet_logs", lambda: None)
    monkeypatch.setattr(supervisor, "_run_agent", run_agent)
    monkeypatch.setattr(supervisor, "time", fake(monotonic=lambda: clock_s[0]))
    monkeypatch.setattr(signal, "sigtimedwait", wait_for_signal)
    assert supervisor._supervise([], tmp_path, fake(warn=lambda *_, **fields: None)) == status
    assert (pauses, stops) == (pauses_s, ["fast"] if stops_server else [])


@pytest.mark.parametrize(
    ("numbers", "is_stopping"),
    [([], False), ([signal.SIGHUP], False), ([signal.SIGINT], True), ([signal.SIGTERM, signal.SIGHUP], True)],
)
@pytest.mark.parametrize("status", [0, 3])
def test_signals_are_passed_on_until_the_agent_has_exited(
    monkeypatch: pytest.MonkeyPatch, numbers: list[int], is_stopping: bool, status: int
) -> None:
    received = iter([signal.SIGCHLD, *numbers, signal.SIGCHLD])  # the first is that of a stopped process
    results = iter([(0, 0), (77, status << 8)])
    sent: list[tuple[int, int]] = []
    monkeypatch.setattr("signal.sigwait", lambda signals: next(received))
    monkeypatch.setattr(
        "os.posix_spawn", lambda program, *_, setpgroup, setsigmask: {("agent", 0): 77}[program, setpgroup]
    )
    monkeypatch.setattr("os.waitpid", lambda pid, options: next(results))
    monkeypatch.setattr("os.kill", lambda pid, number: sent.append((pid, number)))
    assert supervisor._run_agent(["agent", "run"]) == (status, is_stopping)
    assert sent == [(77, number) for number in numbers]


def test_copier_follows_whole_lines_through_truncation_and_rotation(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capfdbinary: pytest.CaptureFixture[bytes]
) -> None:
    log = tmp_path / "postgresql-1.log"
    (tmp_path / "secret").write_text("secret\n")

    def append(data: bytes) -> None:
        with log.open("ab") as file:
            file.write(data)

    def poll() -> bytes:
        copier._run()
        return capfdbinary.readouterr().out

    monkeypatch.setattr(supervisor, "_MAX_LINE_BYTES", 16)
    copier = supervisor.LogCopier(tmp_path / "startup.log", tmp_path)
    copier.close()  # from now on, each run polls once
    copier._thread.join()
    append(b"one\ntw")
    assert poll() == b"one\n"
    append(b"o\t\x1b[2J\xc2\x9b\n")
    assert poll() == b"two\t?[2J?\n"
    (tmp_path / "postgresql-2.log").symlink_to("secret")
    assert poll() == b""
    log.write_bytes(b"new\n")
    assert poll() == b"new\n"
    append(b"x" * 20)
    assert poll() == b"x" * 16
    append(b"\n")
    log.unlink()
    assert (poll(), copier._files) == (b"xxxx\n", {})
    copier.warn("supervisor.restarting_agent", status=1)
    copier._run()
    record = json.loads(capfdbinary.readouterr().err)
    assert (record["event"], record["status"], record["level"]) == ("supervisor.restarting_agent", 1, "warning")
