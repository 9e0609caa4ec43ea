"""The playbook's decision on memory overcommit, with substitutes for the kernel's files and for sysctl."""

import re
import subprocess
from pathlib import Path

import pytest

from tests.support.project_files import ROOT

SCRIPT = (ROOT / "packaging/ansible/playbooks/files/limit-overcommit.sh").read_text()
IDLE_HOST = {
    "proc/meminfo": "MemTotal: 8100000 kB\nCommitted_AS: 300000 kB\nHugetlb: 0 kB\n",
    "proc/sys/vm/overcommit_memory": "0\n",
    "etc/sysctl.d/other.conf": "# vm.overcommit_memory = 1\n",
}


def run_script(root: Path, files: dict[str, str]) -> str:
    """Return the settings that the script has loaded."""
    for name, text in (IDLE_HOST | files).items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    programs = 'sysctl() { cat "${1#--load=}"; }; systemd-detect-virt() { test -e container; }\n'
    script = re.sub(r"(?<=[ =])/(?=etc|proc|run|usr)", "./", SCRIPT)
    return subprocess.check_output(["bash", "-ec", programs + script], cwd=root, text=True)


def test_idle_host_gets_the_ratio_before_the_mode_and_only_once(tmp_path: Path) -> None:
    assert run_script(tmp_path, {}) == "vm.overcommit_ratio = 90\nvm.overcommit_memory = 2\n"
    assert run_script(tmp_path, {}) == ""


@pytest.mark.parametrize(
    "files",
    [
        {"container": ""},
        {"proc/sys/vm/overcommit_memory": "1\n"},
        {"etc/sysctl.conf": "vm.overcommit_memory=0\n"},
        {"proc/meminfo": "MemTotal: 4000000 kB\nCommitted_AS: 300000 kB\n"},
        {"proc/meminfo": "MemTotal: 8100000 kB\nCommitted_AS: 3000000 kB\n"},
        {"proc/meminfo": "MemTotal: 8100000 kB\nCommitted_AS: 300000 kB\nHugetlb: 2048 kB\n"},
    ],
)
def test_other_host_is_left_unchanged(tmp_path: Path, files: dict[str, str]) -> None:
    assert run_script(tmp_path, files) == ""
    assert not (tmp_path / "etc/sysctl.d/30-holdfast.conf").exists()
