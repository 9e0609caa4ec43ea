"""Shell completion, as docs/admin/operations.md sets it up."""

import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.cli.runner import DEADLINE_S
from tests.support.project_files import ROOT


def run_in_bash(directory: Path, script: str) -> list[str]:
    """Return the output lines of a script, for which ``holdfast`` is on the path."""
    (program := directory / "holdfast").write_text(
        f'#!/bin/sh\nexec {shlex.quote(sys.executable)} -m holdfast.cli "$@"'
    )
    program.chmod(0o755)
    environment = {**os.environ, "PATH": f"{directory}:{os.environ['PATH']}", "HOLDFAST_COMMAND": ""}
    command = ["bash", "-c", script]
    done = subprocess.run(
        command, cwd=ROOT / "src", env=environment, capture_output=True, text=True, timeout=DEADLINE_S
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


def test_bash_completes_subcommands_and_options(tmp_path: Path) -> None:
    script = """
        eval "$(_HOLDFAST_COMPLETE=bash_source holdfast)"
        COMP_WORDS=(holdfast check fail); COMP_CWORD=2; _holdfast_completion holdfast
        COMP_WORDS=(holdfast check setup --lo); COMP_CWORD=3; _holdfast_completion holdfast
        printf '%s\\n' "${COMPREPLY[@]}"
    """
    assert run_in_bash(tmp_path, script) == ["failover", "--local"]


@pytest.mark.parametrize(("shell", "word"), [("zsh", "1"), ("fish", "swit")])
def test_other_shells_get_a_script_and_candidates(tmp_path: Path, shell: str, word: str) -> None:
    assert f"{shell}_complete" in "".join(run_in_bash(tmp_path, f"_HOLDFAST_COMPLETE={shell}_source holdfast"))
    request = f"_HOLDFAST_COMPLETE={shell}_complete COMP_WORDS='holdfast swit' COMP_CWORD={word} holdfast"
    assert "switchover" in "".join(run_in_bash(tmp_path, request))
