"""The launcher's download of PostgreSQL, etcd and pgBackRest, with stubs of apt-get and conda."""

import json
import os
import signal
import socket
import subprocess
from pathlib import Path

import pytest

from tests.support.launcher.fixtures import Clone, Machine, write_program
from tools.launcher.installing import InstallError
from tools.launcher.servers import fetch_from_conda, postgresql_packages, wrap_postgresql

NO_COMPILER = (
    "holdfast: the proxy runs uncompiled, which takes several times the CPU time: no C compiler was found. "
    "On Debian, install gcc and libc6-dev\n"
)
RECORD_CALL = "import json, sys; open({log!r}, 'a').write(json.dumps(sys.argv[1:]) + '\\n')\n"
APT_GET = """
if "download" in sys.argv:
    if not {lists} and not any(word.startswith("Dir::State::Lists=") for word in sys.argv):
        sys.exit("E: Unable to locate package " + sys.argv[-1])
    open(sys.argv[-1] + "_1_amd64.deb", "w").write({version!r})
"""
DPKG_DEB = """
import pathlib, sys
_, package, target = sys.argv[1:]
name = pathlib.Path(package).name.split("_")[0].split("-")[0]
program = pathlib.Path(target, "usr/bin", name)
program.parent.mkdir(parents=True)
program.write_text(f"#!/bin/sh\\necho {name} Version: " + open(package).read())
program.chmod(0o755)
"""
CONDA = """
import pathlib
etcd = pathlib.Path(sys.argv[sys.argv.index("--prefix") + 1], "bin/etcd")
etcd.parent.mkdir(parents=True)
etcd.write_text("#!/bin/sh\\necho etcd Version: " + {version!r})
etcd.chmod(0o755)
"""
MIRROR = "http://mirror.invalid/debian/"
OFFLINE = "sys.exit('E: Failed to fetch: temporary failure resolving the name')"


class Fetchers:
    """Stub package managers that record their invocations."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self._log = machine.bin.parent / "asked"

    def install_apt(self, text: str, debian_12_mirror: str = "") -> None:
        sources = f"import sys\nif 'indextargets' in sys.argv: sys.exit(print({debian_12_mirror!r}))\n"
        write_program(self._machine.bin / "apt-get", sources + RECORD_CALL.format(log=str(self._log)) + text)
        write_program(self._machine.bin / "dpkg-deb", DPKG_DEB)

    def install_conda(self, name: str, version: str) -> None:
        write_program(self._machine.bin / name, RECORD_CALL.format(log=str(self._log)) + CONDA.format(version=version))

    def calls(self) -> list[list[str]]:
        """Return the argument lists recorded since the last call."""
        if not self._log.exists():
            return []
        lines = [json.loads(line) for line in self._log.read_text().splitlines()]
        self._log.unlink()
        return lines


@pytest.fixture
def fetchers(machine: Machine) -> Fetchers:
    (machine.bin / "etcd").unlink()
    return Fetchers(machine)


def etcd_of(clone: Clone) -> Path:
    """Return the path at which Holdfast looks for a downloaded etcd."""
    return clone.environments[0] / "holdfast-programs/etcd/bin/etcd"


def version_of(program: Path) -> str:
    return subprocess.run([program, "--version"], capture_output=True, text=True, check=True).stdout.strip()


def test_installed_server_is_not_downloaded(clone: Clone, fetchers: Fetchers, machine: Machine) -> None:
    fetchers.install_apt(OFFLINE)
    machine.install_etcd("3.5.21")
    assert "etcd" not in clone.run("demo").errors
    assert clone.run("demo").errors == NO_COMPILER
    assert fetchers.calls() == []
    (machine.bin / "etcd").unlink()
    assert "no usable etcd" in clone.run("demo").errors, "etcd was removed"
    assert fetchers.calls()
    (machine.bin / "apt-get").unlink()
    assert "this requires apt-get, or one of micromamba, mamba, conda" in clone.run("demo").errors
    assert clone.run("demo", HOLDFAST_ETCD="/somewhere/etcd").errors == NO_COMPILER, (
        "HOLDFAST_ETCD overrides the search"
    )


def test_missing_server_is_downloaded_once(clone: Clone, fetchers: Fetchers) -> None:
    fetchers.install_apt(APT_GET.format(lists=True, version="3.4.23"))
    assert "fetching etcd with apt-get" in clone.run("status").errors
    assert version_of(etcd_of(clone)) == "etcd Version: 3.4.23"
    assert [arguments[-2:] for arguments in fetchers.calls()] == [["download", "etcd-server"]]
    assert sorted(path.name for path in (clone.programs / "etcd").iterdir()) == ["bin", "usr"]
    assert clone.run("demo").errors == NO_COMPILER

    lock = clone.root / "requirements/run.lock"
    lock.write_text(lock.read_text() + "\n# newer\n")
    assert "fetching" not in clone.run("demo").errors, "environments share downloads"
    assert {version_of(env / "holdfast-programs/etcd/bin/etcd") for env in clone.environments} == {
        "etcd Version: 3.4.23"
    }
    assert fetchers.calls() == []


def test_missing_apt_lists_are_downloaded_privately(clone: Clone, fetchers: Fetchers) -> None:
    fetchers.install_apt(APT_GET.format(lists=False, version="3.5.16"))
    assert clone.run("status").status == 0
    assert version_of(etcd_of(clone)) == "etcd Version: 3.5.16"
    actions = ["update" if "update" in arguments else arguments[-2] for arguments in fetchers.calls()]
    assert actions == ["download", "update", "download"]


def test_failed_download_is_not_fatal_and_is_retried(clone: Clone, fetchers: Fetchers) -> None:
    fetchers.install_apt(OFFLINE)
    first = clone.run("test", "tests/wire")
    assert first.invocation["argv"][-1] == "tests/wire"
    assert "apt install etcd-server" in first.errors
    assert "temporary failure resolving" in first.errors
    assert len(fetchers.calls()) == 1
    assert not (clone.programs / "etcd").exists()

    assert clone.run("status").errors == "", "status needs no servers"
    assert clone.run("test").errors == "", "many tests need no servers"
    assert fetchers.calls() == []
    os.utime(clone.programs / "found", (0, 0))
    assert "temporary failure resolving" in clone.run("test").errors, "an hour has passed"

    fetchers.install_apt(APT_GET.format(lists=True, version="3.4.23"))
    assert "fetching etcd" in clone.run("demo").errors
    assert version_of(etcd_of(clone)) == "etcd Version: 3.4.23"


def test_conda_forge_is_used_if_distribution_package_is_too_old(clone: Clone, fetchers: Fetchers) -> None:
    fetchers.install_apt(APT_GET.format(lists=True, version="3.3.25"))  # too old
    fetchers.install_conda("mamba", "3.4.16")
    assert clone.run("status").status == 0
    assert version_of(etcd_of(clone)) == "etcd Version: 3.4.16"
    _, conda = fetchers.calls()
    assert conda[-4:] == ["--override-channels", "--channel", "conda-forge", "etcd"]
    assert sorted(path.name for path in clone.programs.iterdir()) == ["etcd", "found"]
    assert clone.run("demo").errors == NO_COMPILER


def test_unsafe_system_etcd_is_replaced_only_by_better_version(
    clone: Clone, fetchers: Fetchers, machine: Machine
) -> None:
    machine.install_etcd("3.5.1")
    fetchers.install_conda("micromamba", "3.4.16")
    assert "can lose consistency when it is killed" in clone.run("status").errors
    assert not (clone.programs / "etcd").exists()
    assert clone.run("demo").errors == NO_COMPILER, "the warning appears only once"
    (clone.programs / "found").unlink()
    fetchers.install_conda("micromamba", "3.6.7")
    clone.run("demo")
    assert version_of(etcd_of(clone)) == "etcd Version: 3.6.7"


def test_signal_stops_download_and_removes_partial_files(clone: Clone, fetchers: Fetchers) -> None:
    with socket.create_server(("127.0.0.1", 0)) as source:
        source.settimeout(300)
        port = source.getsockname()[1]
        fetchers.install_apt(f"import socket; socket.create_connection(('127.0.0.1', {port})).recv(1)")
        launcher = clone.start("status")
        connection, _ = source.accept()
        with connection:
            launcher.send_signal(signal.SIGTERM)
            _, errors = launcher.communicate(timeout=120)
            assert connection.recv(1) == b"", "apt-get has ended"
    assert launcher.returncode == 143, errors
    assert not (clone.programs / "etcd").exists()
    assert len(clone.environments) == 1, "the environment is kept"


def test_only_tests_replace_an_installed_etcd_3_4(clone: Clone, fetchers: Fetchers, machine: Machine) -> None:
    machine.install_etcd("3.4.23")
    fetchers.install_apt(APT_GET.format(lists=True, version="3.5.16"), MIRROR)
    clone.run("test", HOLDFAST_ETCD=str(machine.bin / "etcd"))
    clone.run("demo")
    assert fetchers.calls() == []
    assert "fetching etcd from Debian 13" in clone.run("test").errors
    assert version_of(etcd_of(clone)) == "etcd Version: 3.5.16"
    assert clone.run("test").errors == ""


def test_failed_upgrade_keeps_the_earlier_download_and_is_retried(clone: Clone, fetchers: Fetchers) -> None:
    fetchers.install_apt(APT_GET.format(lists=True, version="3.4.23"))
    assert "note:" not in clone.run("test").errors, "other distributions have no newer release to offer"
    (record,) = (clone.programs / "engines").iterdir()
    record.unlink()
    fetchers.install_apt(OFFLINE, MIRROR)
    assert "note: using etcd 3.4.23" in clone.run("test").errors
    assert version_of(etcd_of(clone)) == "etcd Version: 3.4.23"
    fetchers.install_apt(APT_GET.format(lists=True, version="3.5.16"), MIRROR)
    os.utime(record, (0, 0))
    clone.run("test")
    assert version_of(etcd_of(clone)) == "etcd Version: 3.5.16"


def test_pgbackrest_that_is_too_old_is_replaced_on_first_backup(clone: Clone, machine: Machine) -> None:
    write_program(machine.bin / "pgbackrest", "print('pgBackRest 2.45')")
    assert "pgBackRest" not in clone.run("up").errors
    failed = clone.run("backup", "create")
    assert "pgBackRest 2.45 is too old for PostgreSQL 99: install the package" in failed.errors
    assert failed.invocation["argv"] == ["backup", "create"]
    assert clone.run("backup", "list").errors == "", "a failure does not delay the next command"
    (record,) = (clone.programs / "engines").iterdir()
    record.unlink()
    Fetchers(machine).install_apt(APT_GET.format(lists=True, version="2.55.1"), MIRROR)
    prefix = Path(clone.run("backup", "create").invocation["prefix"])
    assert version_of(prefix / "holdfast-programs/pgbackrest/bin/pgbackrest").endswith("2.55.1")
    subprocess.run([prefix / "bin/python", "-c", "import obstore, pyrage"], check=True)
    assert clone.run("restore").errors == ""


def test_shop_gets_its_own_environment_and_a_missing_server(clone: Clone, machine: Machine) -> None:
    machine.install_etcd("3.6.7")
    (machine.bin / "valkey-server").unlink()
    conda = CONDA.format(version="9").replace("bin/etcd", "bin/valkey-server")
    write_program(machine.bin / "micromamba", "import sys\n" + conda)
    assert Path(clone.run("demo", "--report", "shop").invocation["prefix"]).name.startswith("run-")
    assert not (clone.programs / "valkey").exists()
    prefix = Path(clone.run("demo", "shop").invocation["prefix"])
    subprocess.run([prefix / "bin/python", "-c", "import uvicorn"], check=True)
    assert (prefix / "holdfast-programs/valkey/bin/valkey-server").exists()
    later = clone.run("lab", "drill", "run", "shop-stampede,shop-hot-key")
    assert (later.invocation["prefix"], later.errors) == (str(prefix), NO_COMPILER)
    assert clone.run("lab", "drill", "run", "peak-hour").invocation["prefix"] == str(prefix)


@pytest.mark.skipif(os.getuid() != 0, reason="only root runs servers as another user")
def test_conda_download_into_private_directory_is_refused(tmp_path: Path) -> None:
    (tmp_path / "closed").mkdir(mode=0o700)
    with pytest.raises(InstallError) as refused:
        fetch_from_conda("postgresql", str(tmp_path / "closed" / "postgresql"), 0)
    assert "set HOLDFAST_ENV_DIR to a world-readable directory" in refused.value.output


PLAN = """
Inst perl-base [5.36.0-7] (5.36.0-8 Debian:12 [amd64])
Inst libjson-perl (4.10000-1 Debian:12 [all])
Inst libc6 [2.36-9] (2.36-10 Debian:12 [amd64])
Inst libc-l10n (2.36-10 Debian:12 [all])
Inst libicu72 (72.1-3 Debian:12 [amd64])
Inst libllvm14 (1:14.0.6-12 Debian:12 [amd64])
Inst libpq5 [15.1-0] (15.18-0 Debian:12 [amd64])
Inst postgresql-15 (15.18-0 Debian:12 [amd64])
Conf libpq5 (15.18-0 Debian:12 [amd64])
"""


def test_only_postgresql_programs_and_libraries_are_selected() -> None:
    assert postgresql_packages(PLAN) == ["postgresql-15", "postgresql-client-15", "libicu72", "libpq5"]
    with pytest.raises(InstallError, match="choosing packages"):
        postgresql_packages("postgresql is already the newest version")


def test_downloaded_postgresql_uses_its_own_libraries(tmp_path: Path) -> None:
    target = tmp_path / "a place" / "postgresql"
    server = target / "usr/lib/postgresql/15"
    (target / "usr/lib/some-linux").mkdir(parents=True)
    (target / "usr/lib/some-linux/libpq.so.5").touch()
    (server / "lib/bitcode").mkdir(parents=True)
    (server / "lib/llvmjit.so").touch()
    (server / "bin").mkdir()
    (server / "bin/postgres").write_text('#!/bin/sh\necho "$0 $LD_LIBRARY_PATH $*"')
    (server / "bin/postgres").chmod(0o755)
    wrap_postgresql(str(target))
    assert list((server / "lib").iterdir()) == [], "JIT files are removed, because LLVM is not downloaded"
    moved = target.rename(tmp_path / "a place" / "copy")
    environ = {"PATH": os.environ["PATH"], "LD_LIBRARY_PATH": "/mine"}
    result = subprocess.run(
        [moved / "bin/postgres", "-D", "x"], env=environ, capture_output=True, text=True, check=True
    )
    assert result.stdout == f"{moved}/usr/lib/postgresql/15/bin/postgres {moved}/usr/lib/some-linux:/mine -D x\n"
