"""The compiled proxy's instructions per transaction, compared with the recorded counts."""

import shutil
import subprocess
import sys

import pytest
from instruction_counts import describe_toolchain, read_counts

from tests.support.project_files import ROOT


@pytest.mark.timeout(3600)
def test_no_instruction_count_has_risen() -> None:
    if not (shutil.which("valgrind") and shutil.which("cc")):
        pytest.skip("Valgrind and a C compiler are required")
    if (toolchain := describe_toolchain()) not in read_counts():
        pytest.skip(f"no counts for {toolchain}: run `python bench/proxy_instructions.py --record`")
    command = [sys.executable, str(ROOT / "bench/proxy_instructions.py"), "--check"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
