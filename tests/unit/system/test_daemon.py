"""Re-execution of a daemon."""

import subprocess
import sys
from pathlib import Path

_UPGRADE_ITSELF = """
import os
from holdfast.system.daemon import reexecute
os.rename("new", "command")
reexecute()
"""


def test_script_is_reexecuted_with_the_interpreter_that_it_names_now(tmp_path: Path) -> None:
    (tmp_path / "command").write_text(_UPGRADE_ITSELF)
    (tmp_path / "new").write_text('#!/bin/sh\necho new "$@"\n')
    (tmp_path / "new").chmod(0o755)
    assert subprocess.check_output([sys.executable, "command", "run", "agent"], cwd=tmp_path) == b"new run agent\n"


def test_module_is_reexecuted_with_the_same_interpreter(tmp_path: Path) -> None:
    (tmp_path / "command").write_text(_UPGRADE_ITSELF)
    (tmp_path / "service.py").symlink_to("command")
    (tmp_path / "new").write_text("import sys; print(sys.executable, *sys.argv[1:])")
    (tmp_path / "new").chmod(0o755)
    output = subprocess.check_output([sys.executable, "-E", "-m", "service", "run"], cwd=tmp_path, text=True)
    assert output == f"{sys.executable} run\n"
