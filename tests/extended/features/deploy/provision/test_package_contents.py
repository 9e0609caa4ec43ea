"""The packages on each minimal Debian release, without a cluster. The tests use one system in order."""

import shutil
import subprocess
from collections.abc import Callable, Iterator
from functools import partial

import pytest

from holdfast.dcs.etcd_version import parse_version
from holdfast.features.backup.engines.programs import TESTED_RELEASE
from tests.support.provision.packages import build_packages, run_in_root
from tools.artifacts.programs import is_secure_etcd
from tools.debian_root import SUITES, find_missing_prerequisite, provide_root

pytestmark = pytest.mark.timeout(3600)  # the first run compiles the proxy

Shell = Callable[[str], str]


@pytest.fixture(scope="module", params=SUITES)
def run(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shell]:
    if reason := find_missing_prerequisite():
        pytest.skip(reason)
    directory = tmp_path_factory.mktemp(request.param)
    build_packages(request.param, directory / "dist")
    subprocess.run(["cp", "-a", provide_root(suite=request.param), directory / "root"], check=True)
    shell = partial(run_in_root, directory / "root", directory / "dist")
    shell("apt-get update; apt-get install -y --no-install-recommends /dist/*.deb")
    yield shell
    shutil.rmtree(directory)


def test_programs_are_recent_and_no_service_is_enabled(run: Shell) -> None:
    assert is_secure_etcd(run("etcd --version"))
    assert (parse_version(run("pgbackrest version")) or ()) >= TESTED_RELEASE
    assert '"proxy_compiled": true' in run("holdfast version --json")
    assert run("find /etc/systemd /etc/init.d -name '*holdfast*' -o -name '*etcd*'") == ""


def test_interpreter_uses_the_hosts_authorities_and_only_files_of_root(run: Shell) -> None:
    code = "import site, ssl; print(site.ENABLE_USER_SITE, bool(ssl.create_default_context().get_ca_certs()))"
    assert run(f"env -i /usr/lib/holdfast/current/bin/python -c '{code}'") == "False True\n"
    assert run("find /usr/lib/holdfast ! -type l -perm /022") == ""


def test_collection_and_schema_are_installed(run: Shell) -> None:
    installed = "/usr/share/ansible/collections/ansible_collections/holdfast/cluster"
    run(f"diff -r --exclude=__pycache__ /src/packaging/ansible {installed}")
    run("cmp /src/docs/reference/cluster.schema.json /usr/share/holdfast/cluster.schema.json")


def test_copyright_files_have_the_terms_of_bundled_code(run: Shell) -> None:
    expected = {
        "holdfast": ["\nlibpq5\n", "The OpenSSL Project", "OpenLDAP Public License", "Leon Sorokin", "Tokio", "PSF"],
        "holdfast-etcd": ["END OF TERMS AND CONDITIONS", "The Go Authors", "Uber Technologies"],
        "holdfast-pgbackrest": ["David Steele", "Permission is hereby granted"],
    }
    for package, phrases in expected.items():
        text = run(f"cat /usr/share/doc/{package}/copyright")
        assert [phrase for phrase in phrases if phrase not in text] == []


def test_build_without_root_names_the_missing_packages(run: Shell) -> None:
    output = run("! setpriv --reuid=65534 /usr/lib/holdfast/current/bin/python /src/packaging/build deb 2>&1")
    assert "as root, run apt-get install gcc libc6-dev" in output


def test_debians_own_packages_can_be_added_and_removed(run: Shell) -> None:
    run("cd /tmp; apt-get download etcd-server etcd-client pgbackrest; dpkg --unpack *.deb")
    assert is_secure_etcd(run("etcd --version"))
    assert run("realpath /usr/bin/pgbackrest") == "/usr/bin/pgbackrest\n"
    run("dpkg --remove etcd-server etcd-client pgbackrest; pgbackrest version")


def test_existing_etcd_member_keeps_its_minor_release(run: Shell) -> None:
    install = "dpkg --install /dist/holdfast-etcd_*.deb 2>&1"
    run(f"mkdir -p /var/lib/holdfast-etcd/member; {install}; dpkg --remove holdfast-etcd")
    run("echo 'echo etcd Version: 3.4.23' >/usr/bin/etcd; chmod +x /usr/bin/etcd")
    assert "the member on this host uses etcd 3.4" in run(f"! {install}")
    assert run("command -v etcd") == "/usr/bin/etcd\n"


def test_purge_leaves_no_program(run: Shell) -> None:
    run("dpkg --purge holdfast holdfast-etcd holdfast-pgbackrest")
    assert run("find /usr -name '*holdfast*' -o -name pgbackrest") == ""
