"""The supervisor, with shell scripts in the place of the agent."""

import subprocess
import sys
from pathlib import Path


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
