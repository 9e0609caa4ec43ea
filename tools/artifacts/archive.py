"""Packages and copyright files from a suite of Debian's signed archive. The machine's sources remain unchanged."""

import re
import subprocess
import tarfile
import tempfile
from collections.abc import Collection
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from tools.artifacts.steps import BuildError, run
from tools.launcher.apt import APT, DEBIAN_KEYRING, PUBLIC_MIRROR, list_mirrors, read_suite
from tools.launcher.environment import print_status
from tools.launcher.installing import InstallError

STABLE_SUITE = "trixie"


@dataclass
class Archive:
    """One suite. Its package list is read into ``directory`` on first use. The methods raise `BuildError`."""

    suite: str
    directory: Path

    @cached_property
    def _options(self) -> list[str]:
        if not Path(DEBIAN_KEYRING).exists():
            raise BuildError(f"{DEBIAN_KEYRING} was not found: install the package debian-archive-keyring")
        print_status(f"reading the package list of Debian {self.suite}")
        work = tempfile.mkdtemp(dir=self.directory)
        try:
            # A local mirror may have only the machine's own release.
            with tempfile.TemporaryFile() as unused_lock:
                options = read_suite(self.suite, [*list_mirrors(), PUBLIC_MIRROR], work, unused_lock.fileno())
        except InstallError as failure:
            raise BuildError(f"failed while {failure.summarize()}") from failure
        return [*options, "-o", "Dir::Cache::pkgcache=packages.bin"]

    @cached_property
    def sources(self) -> dict[str, str]:
        """The source package of each binary package, from the smallest binary package to the largest."""
        records = run("apt-cache", *self._options, "dumpavail").strip().split("\n\n")
        packages = [dict(re.findall(r"\n(Package|Source|Size): (\S+)", "\n" + record)) for record in records]
        packages.sort(key=lambda fields: int(fields["Size"]))
        return {fields["Package"]: fields.get("Source") or fields["Package"] for fields in packages}

    def download(self, packages: Collection[str]) -> dict[str, Path]:
        """Return the file of each package."""
        target = Path(tempfile.mkdtemp(dir=self.directory))
        if packages:
            run(*APT, *self._options, "download", *packages, cwd=target)
        return {path.name.partition("_")[0]: path for path in sorted(target.glob("*.deb"))}

    def read_copyrights(self, packages: Collection[str]) -> dict[str, str]:
        """Return the text of each package's copyright file."""
        return {name: _read_copyright(name, path) for name, path in self.download(packages).items()}


def _read_copyright(name: str, package: Path) -> str:
    command = ["dpkg-deb", "--fsys-tarfile", str(package)]
    with (
        subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as process,
        tarfile.open(fileobj=process.stdout, mode="r|") as files,
    ):
        for file in files:
            if file.name == f"./usr/share/doc/{name}/copyright" and file.isfile() and (text := files.extractfile(file)):
                return text.read().decode(errors="replace")
    raise BuildError(f"no license text was found in {package.name}")
