"""The packages holdfast-etcd and holdfast-pgbackrest: programs of later Debian releases, for Debian 12 and 13.

The original packages would start a service, replace the host's own, or require the libraries of their release.
"""

import re
import shutil
import time
from pathlib import Path

from holdfast.dcs.etcd_version import SECURE_RELEASES, parse_version
from tools.artifacts.archive import Archive
from tools.artifacts.dpkg import TEMPLATE_DIR, pack, publish, read_field, write
from tools.artifacts.licenses import describe_sources, format_sections
from tools.artifacts.steps import CACHE_DIR, BuildError, hash_texts, run, scratch_directory
from tools.launcher.environment import print_status

ETCD_SUITE = "forky"


def build_programs(output: Path, stable: Archive, etcd_suite: str | None = None) -> None:
    """Write both packages to the directory ``output``. Raises `BuildError`.

    They are cached until the end of the day, so that a later build receives Debian's updates.
    """
    inputs = [Path(__file__).with_stem(module) for module in ("archive", "dpkg", "licenses", "programs")]
    inputs += sorted(TEMPLATE_DIR.glob("*/*"))
    key = hash_texts(etcd_suite or "", SECURE_RELEASES, *(path.read_text() for path in inputs))
    prefix = time.strftime("programs-%Y%m%d-")
    cached = CACHE_DIR / f"{prefix}{key}"
    if not cached.exists():
        with scratch_directory() as scratch:
            publish(_build_etcd(scratch / "etcd", stable, etcd_suite), scratch / "packages")
            publish(_build_pgbackrest(scratch / "pgbackrest", stable), scratch / "packages")
            if not cached.exists():  # a concurrent build may have been faster
                (scratch / "packages").rename(cached)
    for package in cached.iterdir():
        publish(package, output)
    for other in CACHE_DIR.glob("programs-*"):
        if other.name < prefix:
            shutil.rmtree(other, ignore_errors=True)


def is_secure_etcd(release: str) -> bool:
    """Return True if this release, such as ``3.5.30-2``, enforces roles in all requests."""
    version = parse_version(release) or (0, 0, 0)
    fixed = {first[:2]: first for first in map(parse_version, SECURE_RELEASES.split(",")) if first}
    return version >= fixed.get(version[:2], max(fixed.values()))


def _build_etcd(work: Path, stable: Archive, suite: str | None) -> Path:
    archive = Archive(suite or ETCD_SUITE, work.parent)
    packages = archive.download(["etcd-client", "etcd-server"])
    version = read_field(packages["etcd-server"], "Version")
    print_status(f"packaging etcd {version} and the licenses of its libraries")
    if not is_secure_etcd(version):
        problem = f"etcd {version} of Debian {archive.suite} does not enforce its roles"
        if suite is None:
            raise BuildError(f"{problem}: name a suite with {SECURE_RELEASES} or later in --etcd-suite")
        print_status(f"warning: {problem}")
    sources = ["etcd"]
    for package in packages.values():
        run("dpkg-deb", "--extract", package, work)
        libraries = re.findall(r"(\S+) \(= ", run("dpkg-deb", "--field", package, "Built-Using", "Static-Built-Using"))
        if not libraries:
            raise BuildError(f"{package.name} does not name its libraries: try another --etcd-suite")
        sources += libraries
    run(work / "usr/bin/etcd", "--version")  # fails if it needs a newer C library than this release has
    root = work / "root"
    # Holdfast's services find it there before a distribution's /usr/bin/etcd, whose own service is not affected.
    shutil.copytree(work / "usr/bin", root / "usr/sbin")
    licenses = format_sections(describe_sources(sources, [archive, stable]))
    write(root / "usr/share/doc/holdfast-etcd/copyright", licenses)
    depends = read_field(packages["etcd-client"], "Depends")  # those of the server include what its service needs
    return pack(root, TEMPLATE_DIR / "etcd", {"VERSION": version, "SUITE": archive.suite, "DEPENDS": depends})


def _build_pgbackrest(work: Path, stable: Archive) -> Path:
    (package,) = stable.download(["pgbackrest"]).values()
    version = read_field(package, "Version")
    print_status(f"packaging pgBackRest {version}")
    run("dpkg-deb", "--extract", package, work)
    root = work / "root"
    shutil.copytree(work / "usr/bin", root / "usr/libexec/holdfast-pgbackrest")
    write(root / "usr/share/doc/holdfast-pgbackrest/copyright", format_sections(stable.read_copyrights(["pgbackrest"])))
    return pack(root, TEMPLATE_DIR / "pgbackrest", {"VERSION": version, "SUITE": stable.suite})
