"""The image for tests, on a base from debootstrap: ``python -m tests.support.kubernetes.image OUTPUT_DIR``."""

import json
import os
import subprocess
import sys
from pathlib import Path

from tools.debian_root import SUITE, provide_root
from tools.launcher.environment import ROOT
from tools.launcher.installing import choose_env_root

IMAGE = "localhost/holdfast:test"


def build_image(output: Path, *options: str) -> Path:
    """Write an archive of `IMAGE` to the directory ``output``. ``options`` are those of ``packaging/build image``."""
    build = Path(ROOT, "packaging/build")
    printed = _run(build, "image", "--base", provide_base(), "--tag", IMAGE, "--output", output, *options)
    return Path(printed.splitlines()[-1])


def provide_base(suite: str = SUITE) -> str:
    """Return the name of an image that contains a minimal Debian root."""
    root = provide_root(suite=suite)
    name = f"localhost/test-base:{root.name}"
    if name not in _run("buildah", "images", "--format", "{{.Name}}:{{.Tag}}").split():
        container = _run("buildah", "from", "scratch")
        _run("buildah", "add", container, root, "/")
        # Tests may use a snapshot of the archive, whose lists expire after a week. Signatures are still checked.
        allow_snapshot = "echo 'Acquire::Check-Valid-Until false;' >/etc/apt/apt.conf.d/snapshot"
        _run("buildah", "run", "--isolation=chroot", container, "sh", "-c", allow_snapshot)
        _run("buildah", "commit", "--quiet", "--rm", container, name)
    return name


def provide_base_with(prefix: Path, major: int) -> str:
    """Return a base whose package ``postgresql-MAJOR`` is the self-contained installation in ``prefix``.

    Each release of Debian has one version only, and tests must not depend on apt.postgresql.org.
    """
    name = f"localhost/test-base:postgresql-{major}"
    script = f"""
        mkdir -p /usr/lib/postgresql /tmp/package/DEBIAN
        ln -s {prefix} /usr/lib/postgresql/{major}
        printf '%s\\n' 'Package: postgresql-{major}' 'Version: {major}' 'Architecture: all' 'Maintainer: none' \
            'Description: none' >/tmp/package/DEBIAN/control
        dpkg-deb --build /tmp/package
        dpkg --install /tmp/package.deb
    """
    if name not in _run("buildah", "images", "--format", "{{.Name}}:{{.Tag}}").split():
        container = _run("buildah", "from", provide_base())
        _run("buildah", "add", container, prefix, prefix)
        _run("buildah", "run", "--isolation=chroot", container, "sh", "-ec", script)
        _run("buildah", "commit", "--quiet", "--rm", container, name)
    return name


def _configure_storage() -> Path:
    """Return a configuration file that keeps Buildah's layers beside the launcher's environments."""
    directory = Path(choose_env_root(), "containers").resolve()
    directory.mkdir(mode=0o700, exist_ok=True)
    lines = ["[storage]", 'driver = "overlay"']
    lines += [f"{key} = {json.dumps(str(directory / key))}" for key in ("graphroot", "runroot")]
    path = directory / "storage.conf"
    unfinished = path.with_suffix(f".{os.getpid()}")
    unfinished.write_text("\n".join([*lines, ""]))
    return unfinished.rename(path)


def _run(*argv: str | Path) -> str:
    environment = os.environ | {"CONTAINERS_STORAGE_CONF": str(_configure_storage())}
    # The namespaces ensure that an interrupted build leaves no mount or process.
    prefix = ["setpriv", "--pdeathsig=KILL", "unshare", "--mount", "--pid", "--kill-child", "--mount-proc"]
    return subprocess.check_output([*prefix, *argv], env=environment, text=True).strip()


if __name__ == "__main__":
    print(build_image(Path(sys.argv[1]), *sys.argv[2:]))
