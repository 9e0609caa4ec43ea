"""The machines of the tutorials as minimal Debian systems, with a local copy of the packages they need."""

import hashlib
import shutil
import subprocess
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest

from holdfast_lab.drill.hosts.bed import Bed, open_bed
from holdfast_lab.drill.hosts.host import ServiceManager
from holdfast_lab.drill.hosts.namespaces import private_network
from tests.support.provision.workstation import WORKSTATION
from tools.debian_root import provide_root


@contextmanager
def boot_debian(
    suite: str,
    addresses: Mapping[str, str],
    *,
    available: Sequence[str | Path],
    installed: Sequence[str] = (),
    published: Sequence[Path] = (),
) -> Iterator[Bed]:
    """Boot a workstation and the hosts. Without a network, apt finds the `available` packages' dependencies there.

    It also finds the package files in `published` by their names.
    """
    system = provide_root(["dbus", "systemd", "systemd-sysv", *installed], suite)
    with tempfile.TemporaryDirectory() as scratch:
        repository = _download_repository(system, Path(scratch), available, published)
        with private_network(), open_bed(print) as bed:
            if bed.manager is not ServiceManager.SYSTEMD:
                pytest.skip("this machine cannot boot systemd in a container")
            for program in (bed.shared / "bin").iterdir():
                program.unlink()
            shutil.move(repository, bed.shared / "debian")
            for name, address in {**addresses, WORKSTATION: "10.0.9.10"}.items():
                host = bed.create_host(name, address, has_services=name in addresses, system=system)
                host.path("/etc/apt/sources.list").write_text("deb [trusted=yes] file:/usr/local/debian ./\n")
                host.power_on()
            # The workstation is not confined, so its packages must start nothing.
            bed.hosts[WORKSTATION].run(r"printf '#!/bin/sh\nexit 101' | install /dev/stdin /usr/sbin/policy-rc.d")
            bed.hosts[WORKSTATION].run("apt-get update")
            try:
                yield bed
            finally:
                print(bed.format_logs(120))


def _download_repository(system: Path, scratch: Path, wanted: Sequence[str | Path], published: Sequence[Path]) -> Path:
    repository = scratch / "archives"
    for name in ("archives/partial", "lists/partial", "empty"):
        (scratch / name).mkdir(parents=True)
    options = {
        "Dir::Cache": scratch,
        "Dir::Etc::SourceList": system / "etc/apt/sources.list",
        "Dir::Etc::SourceParts": scratch / "empty",
        "Dir::State": scratch,
        "Dir::State::status": system / "var/lib/dpkg/status",
    }
    apt = ["apt-get", "-qq", *(f"--option={name}={value}" for name, value in options.items())]
    subprocess.run([*apt, "update"], check=True)
    subprocess.run([*apt, "install", "--download-only", "--no-install-recommends", *wanted], check=True)
    for package in published:
        shutil.copy(package, repository)
    with (repository / "Packages").open("w") as index:
        for download in sorted(repository.glob("*.deb")):
            path = download.rename(download.with_name(download.name.replace("%", "")))
            digest = hashlib.sha256(path.read_bytes()).hexdigest()
            index.write(subprocess.check_output(["dpkg-deb", "--field", path], text=True))
            index.write(f"Filename: ./{path.name}\nSize: {path.stat().st_size}\nSHA256: {digest}\n\n")
    return repository
