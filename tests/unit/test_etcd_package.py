"""The package holdfast-etcd and the playbook's check both keep the minor release of an existing member."""

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.project_files import ROOT

_VERSION = "3.99.1-2"
_ARGUMENTS = {
    "debian/etcd/preinst": ["install"],
    "ansible/playbooks/files/packages.sh": ["check", "unused", f"etcd.deb,holdfast-etcd,{_VERSION},all,,0"],
}


@pytest.mark.skipif(shutil.which("apt-get") is None, reason="needs Debian")
@pytest.mark.parametrize("script", _ARGUMENTS)
@pytest.mark.parametrize(
    ("recorded", "directory", "is_refused"),
    [
        pytest.param(None, "sbin", False, id="no member"),
        pytest.param([], "sbin", True, id="no record"),
        pytest.param(["3.4", "3.0"], "removed", True, id="program was removed"),
        pytest.param(["3.99", "3.4"], "sbin", False, id="unrelated program"),
        pytest.param(["3.4"], "local/bin", False, id="program takes precedence"),
    ],
)
def test_other_minor_release_is_refused(
    tmp_path: Path, script: str, recorded: list[str] | None, directory: str, is_refused: bool
) -> None:
    program = tmp_path / "usr" / directory / "etcd"
    program.parent.mkdir(parents=True)
    program.write_text("#!/bin/sh\necho etcd Version: 3.4.23\n")
    program.chmod(0o755)
    (tmp_path / "run").mkdir()
    if recorded is not None:
        database = tmp_path / "var/lib/holdfast-etcd/member/snap/db"
        database.parent.mkdir(parents=True)
        database.write_text("".join(f"\0clusterVersion{release}.0\0" for release in recorded))
    text = (ROOT / "packaging" / script).read_text().replace("@VERSION@", _VERSION)
    for path in ("/run/", "/var/lib/", "/usr/local/", "/usr/sbin"):
        text = text.replace(path, f"{tmp_path}{path}")
    done = subprocess.run(["sh", "-s", *_ARGUMENTS[script]], input=text, capture_output=True, text=True, check=False)
    assert (done.returncode != 0) == is_refused
    assert ("the member on this host uses etcd 3.4" in done.stderr) == is_refused
