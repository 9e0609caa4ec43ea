"""The container image, from packaging/Containerfile and the Debian packages."""

import hashlib
import os
import re
import shutil
from pathlib import Path

from tools.artifacts.archive import STABLE_SUITE, Archive
from tools.artifacts.deb import build_deb
from tools.artifacts.programs import build_programs
from tools.artifacts.steps import ROOT, BuildError, move_to_output, run, scratch_directory
from tools.debian_root import read_proxy_variables
from tools.launcher.environment import print_status

_BUILDERS = ("buildah", "podman", "docker")


def build_image(
    output: Path,
    version: str | None = None,
    *,
    tag: str | None = None,
    base: str | None = None,
    postgresql: str = "",
    etcd_suite: str | None = None,
    deb: Path | None = None,
    extensions: str = "",
) -> Path:
    """Write the image to the directory ``output`` in the format of ``docker save``, and return the archive's path.

    The image also remains in the builder's storage. Raises `BuildError` and `LauncherError`.
    """
    names = sorted(set(extensions.split(","))) if extensions else []
    for name in names:
        if not re.fullmatch(r"[a-z0-9]+([.-][a-z0-9]+)*", name):
            raise BuildError(f"--extensions: {name!r} is not valid: for the package postgresql-17-cron, write cron")
    if not re.fullmatch(r"(\d\d(,\d\d)*)?", postgresql):
        raise BuildError(f"--postgresql: {postgresql!r} is not valid: write a major version, or several as in 15,18")
    *older, newest = sorted(set(postgresql.split(",")))
    builder = next(filter(shutil.which, _BUILDERS), None)
    if builder is None:
        raise BuildError(f"no image builder was found: install one of {', '.join(_BUILDERS)}")
    if deb and version:
        raise BuildError("--version cannot change the package that --deb names: omit one of them")
    with scratch_directory() as scratch:
        package = scratch / "context/holdfast.deb"
        package.parent.mkdir()
        shutil.copy(deb or build_deb(scratch, version, etcd_suite), package)
        build_programs(package.parent / "programs", Archive(STABLE_SUITE, scratch), etcd_suite)
        label = re.sub(r"[^\w.]+", "-", run("dpkg-deb", "--field", package, "Version").strip())
        tag = tag or f"localhost/holdfast:{label}"
        arguments = {
            "BASE": base,
            "EXTENSIONS": " ".join(names),
            "OLDER_VERSIONS": " ".join(older),
            "PACKAGE_SHA256": hashlib.sha256(package.read_bytes()).hexdigest(),
            "POSTGRESQL_VERSION": newest,
            "PROGRAMS": " ".join(sorted(path.name for path in package.parent.glob("programs/*"))),
        }
        options = [f"--build-arg={name}={value}" for name, value in arguments.items() if value]
        options += [f"--tag={tag}", f"--file={ROOT}/packaging/Containerfile"]
        variables = {
            "BUILDAH_ISOLATION": os.environ.get("BUILDAH_ISOLATION", "chroot"),  # also works inside a container
            "BUILDAH_LAYERS": "true",
            **read_proxy_variables(),
        }
        print_status(f"building the image {tag} with {builder}, which takes a few minutes the first time")
        run(builder, "build", *options, package.parent, cwd=scratch, **variables)
        archive = scratch / f"holdfast-image-{label}.tar"
        if builder == "buildah":
            run(builder, "push", tag, f"docker-archive:{archive.name}:{tag}", cwd=scratch)
        else:
            run(builder, "save", "--output", archive, tag)
        return move_to_output(archive, output)
