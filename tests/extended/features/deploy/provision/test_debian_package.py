"""The manual's installation, upgrade and removal on minimal Debian systems. The tests use one cluster in order."""

import json
import re
import shutil
import subprocess
import zipfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from holdfast import __version__
from tests.support.project_files import ROOT, read_commands
from tests.support.provision.debian import boot_debian
from tests.support.provision.load import verified_load, wait_until
from tests.support.provision.packages import build_packages
from tests.support.provision.workstation import (
    HOSTS,
    INSTALL_ON_HOST,
    INSTALL_ON_WORKSTATION,
    STEPS,
    WORKSTATION,
    Workstation,
    install_ssh,
)
from tools.debian_root import SUITE, find_missing_prerequisite

pytestmark = [pytest.mark.live, pytest.mark.timeout(3600)]  # the first run compiles the proxy

OLD = __version__
NEW = f"{__version__}+next"
INSTALL_UPGRADE, RESTART = read_commands("admin/installation.md", "Upgrading")
PURGE, RESUME = read_commands("admin/installation.md", "Removing")
PSQL = "PGPASSWORD=change-me psql -U app -Atc"
DSNS = [f"host={address} port=6432 user=app password=change-me sslmode=require" for address in HOSTS.values()]
READ_POSTMASTER_PID = "head -1 /var/lib/holdfast/data/postmaster.pid"
READ_SERVICE_PIDS = "systemctl show --property=MainPID holdfast-agent holdfast-etcd holdfast-proxy"


@pytest.fixture(scope="module")
def packages(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, list[Path]]]:
    if reason := find_missing_prerequisite():
        pytest.skip(reason)
    output = tmp_path_factory.mktemp("dist")
    yield {OLD: build_packages(SUITE, output / "old"), NEW: build_packages(SUITE, output / "new", "--version", NEW)}
    shutil.rmtree(output)


@pytest.fixture(scope="module")
def workstation(packages: dict[str, list[Path]]) -> Iterator[Workstation]:
    with boot_debian(SUITE, HOSTS, available=["postgresql", "postgresql-client", *packages[OLD]]) as bed:
        install_ssh(bed)
        workstation = Workstation(bed)
        for text in run_on_hosts(workstation, "command -v holdfast python3 etcd psql || true"):
            assert text == ""
        distribute(workstation, packages[OLD])
        run_on_hosts(workstation, INSTALL_ON_HOST)
        assert run_on_hosts(workstation, "systemctl list-units --no-legend 'holdfast-*'") == [""] * 3
        bed.hosts[WORKSTATION].run(INSTALL_ON_WORKSTATION)
        bed.hosts[WORKSTATION].run("".join(STEPS))
        workstation.run(f"{PSQL} 'create table writes (id uuid)'")
        yield workstation


def distribute(workstation: Workstation, packages: list[Path]) -> None:
    for host in workstation.bed.hosts.values():
        host.run("rm -f holdfast*.deb")
        for package in packages:
            shutil.copy(package, host.path("/root"))


def run_on_hosts(workstation: Workstation, script: str) -> list[str]:
    return [workstation.bed.hosts[name].run(script) for name in HOSTS]


def read_running_versions(workstation: Workstation) -> set[str]:
    processes = "".join(run_on_hosts(workstation, "pgrep -af ^/usr/lib/holdfast/"))
    return set(re.findall(r"^\d+ /usr/lib/holdfast/(?:versions/)?([^-/]+)", processes, re.MULTILINE))


def test_build_also_leaves_a_portable_wheel(packages: dict[str, list[Path]]) -> None:
    assert list(packages[OLD][0].parent.glob(f"pg_holdfast-{OLD}-cp3*-manylinux*.whl"))


def test_package_and_wheel_contain_nothing_of_the_lab(packages: dict[str, list[Path]]) -> None:
    (wheel,) = packages[OLD][0].parent.glob(f"pg_holdfast-{OLD}-*.whl")
    with zipfile.ZipFile(wheel) as archive:
        in_wheel = "\n".join(archive.namelist())
    in_package = subprocess.check_output(["dpkg-deb", "--contents", packages[OLD][0]], text=True)
    for listing in (in_wheel, in_package):
        assert "holdfast/cli/status.py" in listing
        assert re.findall(r"\S*(?:holdfast_lab|/(?:lab|drill|sandbox|sim)/|mutants|\.java\b)\S*", listing) == []


def test_tutorial_serves_with_a_compiled_proxy_and_without_a_compiler(workstation: Workstation) -> None:
    status = workstation.wait_until_healthy()
    assert (status["primary"], len(status["proxies"])) == ("pg-prod-02", 3)
    assert workstation.run(f"{PSQL} 'select count(*) from greetings'") == "2\n"
    for host in workstation.bed.hosts.values():
        assert host.attempt("command -v cc gcc clang pip").stdout == ""
        assert json.loads(host.run("holdfast version --json"))["proxy_compiled"]
        assert host.run("holdfast manual runbooks/findings").startswith("# Findings")
    workstation.run_doctor()


def test_package_has_units_extras_bytecode_completion_and_licenses(workstation: Workstation) -> None:
    host = workstation.bed.hosts["pg-prod-01"]
    assert host.run("systemd-analyze verify /usr/lib/systemd/system/holdfast-* 2>&1; dpkg --verify holdfast") == ""
    unit = host.run("systemctl show --property=FragmentPath,RequiresMountsFor holdfast-agent")
    assert "/lib/systemd/system/holdfast-agent.service" in unit
    assert "/var/lib/holdfast/data" in unit
    host.run("cd /usr/lib/holdfast/current; bin/python -c 'import obstore, opentelemetry.sdk, pyrage'")
    assert host.run("find /usr/lib/holdfast -type f -links 1") == ""  # root would have written missing bytecode
    completion = "COMP_WORDS=(holdfast swit); COMP_CWORD=1; _holdfast_completion holdfast; echo $COMPREPLY"
    assert host.run(f". /usr/share/bash-completion/completions/holdfast; {completion}") == "switchover\n"
    assert "GNU LESSER GENERAL PUBLIC LICENSE" in host.run("cat /usr/share/doc/holdfast/copyright")
    assert host.attempt(f"grep -rlF '{ROOT}/' /usr/lib/holdfast/unpacked").stdout == ""


def test_upgrade_aborts_no_transaction_and_restarts_no_server(
    workstation: Workstation, packages: dict[str, list[Path]]
) -> None:
    epoch = workstation.wait_until_healthy()["epoch"]
    postmasters = run_on_hosts(workstation, READ_POSTMASTER_PID)
    services = run_on_hosts(workstation, READ_SERVICE_PIDS)
    distribute(workstation, packages[NEW])
    with verified_load(DSNS) as writers:
        for command in INSTALL_UPGRADE.splitlines():
            workstation.run(command)
        assert run_on_hosts(workstation, READ_SERVICE_PIDS) == services
        assert read_running_versions(workstation) == {OLD}
        workstation.run(RESTART)
    assert [writer.aborted for writer in writers if writer.aborted] == []
    assert workstation.wait_until_healthy()["epoch"] == epoch
    assert run_on_hosts(workstation, READ_POSTMASTER_PID) == postmasters
    assert read_running_versions(workstation) == {NEW}


def test_unused_version_is_deleted_by_the_next_installation(workstation: Workstation) -> None:
    for listing in run_on_hosts(workstation, "dpkg-reconfigure holdfast >&2; ls /usr/lib/holdfast/versions"):
        assert [name.partition("-")[0] for name in listing.split()] == [NEW]


def test_failover_works_between_installation_and_restart(
    workstation: Workstation, packages: dict[str, list[Path]]
) -> None:
    distribute(workstation, packages[OLD])
    run_on_hosts(workstation, "dpkg --install holdfast_*.deb; dpkg-reconfigure holdfast")
    # Any use of the installed version by a running service now fails.
    run_on_hosts(workstation, "cd /usr/lib/holdfast; chmod 700 unpacked current/")
    former = workstation.wait_until_healthy()["primary"]
    with verified_load(DSNS):
        workstation.bed.hosts[former].run(f"kill -KILL $({READ_POSTMASTER_PID})")
        wait_until(lambda: json.loads(workstation.attempt("holdfast status --json").stdout)["primary"] != former)
    assert workstation.wait_until_healthy()["primary"] != former
    workstation.run("holdfast check tuning")  # starts a worker on each node
    refused = workstation.attempt("holdfast restart --rolling --agents")
    assert "would not start" in refused.stdout + refused.stderr
    assert read_running_versions(workstation) == {NEW}
    run_on_hosts(workstation, "cd /usr/lib/holdfast; chmod 755 unpacked current/")


def test_removal_is_refused_while_the_services_run(workstation: Workstation) -> None:
    host = workstation.bed.hosts["pg-prod-01"]
    read_state = f"{READ_POSTMASTER_PID}; {READ_SERVICE_PIDS}; holdfast --version; dpkg-query --show"
    before = host.run(read_state)
    refused = host.attempt("apt-get purge -y --autoremove holdfast")
    assert refused.returncode != 0
    assert "cannot remove Holdfast while it is running" in refused.stdout + refused.stderr
    assert host.run(read_state) == before


def test_purge_keeps_everything_that_the_cluster_needs_to_resume(workstation: Workstation) -> None:
    primary = workstation.wait_until_healthy()["primary"]
    read_rows = f"{PSQL} 'table greetings' -c 'select id from writes order by id'"
    rows = workstation.run(read_rows)
    stop, purge = PURGE.splitlines()
    read_files = "find /etc/holdfast /var/lib/holdfast* -printf '%p %u %g %m %s %T@\\n' | sort"
    for name in sorted(HOSTS, key=lambda name: name == primary):
        host = workstation.bed.hosts[name]
        host.run(stop)
        files = host.run(read_files)
        host.run(purge)
        assert host.run(read_files) == files
        assert host.run("find /usr /etc/systemd/system/*.wants -xdev -name '*holdfast*'") == ""
    with ThreadPoolExecutor() as threads:
        list(threads.map(lambda name: workstation.bed.hosts[name].run(RESUME), HOSTS))
    workstation.wait_until_healthy()
    assert workstation.run(read_rows) == rows
