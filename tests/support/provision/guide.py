"""The machines and the package sources that the user guide requires, and its reader's shell."""

import shutil
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from holdfast.postgres.installation import Installation
from tests.support.provision.playbook import ControlNode, boot_bare_hosts
from tests.support.transcript import PageStep
from tools.debian_root import SUITE

_STEP_TIMEOUT_S = 1200
_KEEP_VARIABLES = "touch /run/variables; . /run/variables; trap 'export -p >/run/variables' EXIT"


@contextmanager
def boot_guide_hosts(packages: Sequence[Path], new_version: Installation) -> Iterator[ControlNode]:
    """Provide bare hosts on which apt also finds `new_version`, a self-contained installation.

    The machines have no network, so their ``packaging/build deb`` delivers `packages`, the result of the real one.
    """
    with tempfile.TemporaryDirectory() as scratch:
        server = _pack_server(new_version, Path(scratch))
        with boot_bare_hosts(SUITE, packages, published=[server]) as control:
            (control.bed.shared / "dist").mkdir()
            for package in packages:
                shutil.copy(package, control.bed.shared / "dist")
            build = control.clone / "packaging/build"
            build.parent.mkdir()
            build.write_text('#!/bin/sh -e\n[ "$*" = deb ]\ncp -r /usr/local/dist .\n')
            build.chmod(0o755)
            yield control


def _pack_server(installation: Installation, scratch: Path) -> Path:
    """Return a package in place of that of apt.postgresql.org, on which tests must not depend."""
    prefix = installation.bin_dir.parent
    root = scratch / f"postgresql-{installation.major}"
    target = root / f"usr/lib/postgresql/{installation.major}"
    unused = shutil.ignore_patterns("*.a", "bitcode", "conda-meta", "doc", "include", "man", "terminfo")
    shutil.copytree(prefix, target, symlinks=True, ignore=unused)
    # The programs contain their prefix, which may be in /tmp. Only a path of the same length can replace it.
    link = "opt/".ljust(len(bytes(prefix)) - 1, "p")
    (root / "opt").mkdir()
    (root / link).symlink_to(f"/{target.relative_to(root)}")
    for program in target.glob("bin/*"):
        if not program.is_symlink():
            program.write_bytes(program.read_bytes().replace(bytes(prefix), f"/{link}".encode()))
    (root / "DEBIAN").mkdir()
    (root / "DEBIAN/control").write_text(
        f"Package: {root.name}\nVersion: {installation.major}\nArchitecture: all\nMaintainer: none\nDescription: none\n"
    )
    subprocess.run(["dpkg-deb", "-Znone", "--build", root], check=True)
    return root.with_suffix(".deb")


def follow_step(control: ControlNode, step: PageStep) -> subprocess.CompletedProcess[str]:
    """Run a block until a command fails, with only the variables that earlier blocks have exported."""
    for host in control.hosts:
        if f"power off {host.name}" in step.notes:
            host.power_off()
        if f"power on {host.name}" in step.notes:
            host.power_on()
    return subprocess.run(
        [*control.machine.build_shell_command(), f"{_KEEP_VARIABLES}\n{step.script}"],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        env={"COLUMNS": "96", "HOME": "/root", "LANG": "C.UTF-8", "PATH": "/usr/sbin:/usr/bin"},
        umask=0o022,
        start_new_session=True,
        timeout=_STEP_TIMEOUT_S,
        check=False,
    )
