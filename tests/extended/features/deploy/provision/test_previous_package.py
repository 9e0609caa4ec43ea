"""A cluster that the previous release has built and installed is upgraded under load, as the manual describes."""

import json
import os
import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from holdfast import __version__
from tests.extended.features.deploy.provision.test_debian_package import (
    DSNS,
    INSTALL_UPGRADE,
    READ_POSTMASTER_PID,
    RESTART,
    distribute,
    pytestmark,
    read_running_versions,
    run_on_hosts,
)
from tests.support.e2e.releases import choose_previous_version, export_previous
from tests.support.project_files import ROOT
from tests.support.provision.debian import boot_debian
from tests.support.provision.load import verified_load, wait_until
from tests.support.provision.packages import build_packages
from tests.support.provision.workstation import HOSTS, WORKSTATION, Workstation, install_ssh
from tools.debian_root import SUITE, find_missing_prerequisite

__all__ = ["pytestmark"]


def build_previous_packages(tree: Path) -> list[Path]:
    export_previous(tree)
    environment = {**os.environ, "HOLDFAST_ENV_DIR": str(ROOT / ".venv-holdfast/previous")}
    options = ["--output", str(tree / "dist"), "--version", choose_previous_version(tree)]
    subprocess.run([tree / "packaging/build", "deb", *options], env=environment, check=True)
    return list(tree.glob("dist/*.deb"))


def read_tutorial(tree: Path) -> list[str]:
    """Return the shell blocks of the tutorial that installs without Ansible."""
    pages = (page.read_text() for page in tree.glob("docs/tutorial/*.md"))
    (text,) = (text for text in pages if "install.sh --bootstrap" in text)
    return re.findall(r"```sh\n(.*?)```", text, re.DOTALL)


@pytest.fixture
def workstation(open_path: Path) -> Iterator[Workstation]:
    """Yield a cluster of the previous release, with this version's packages in root's home directories."""
    if reason := find_missing_prerequisite():
        pytest.skip(reason)
    previous = build_previous_packages(open_path / "previous")
    current = build_packages(SUITE, open_path / "current")
    on_host, on_workstation, *steps = read_tutorial(open_path / "previous")
    with boot_debian(SUITE, HOSTS, available=["postgresql", "postgresql-client", "etcd-server", *current]) as bed:
        install_ssh(bed)
        workstation = Workstation(bed)
        distribute(workstation, previous)
        run_on_hosts(workstation, on_host)
        bed.hosts[WORKSTATION].run(on_workstation + "".join(steps))
        distribute(workstation, current)
        yield workstation


def test_upgrade_aborts_no_transaction_and_a_failover_works_afterwards(workstation: Workstation) -> None:
    before = workstation.wait_until_healthy()
    postmasters = run_on_hosts(workstation, READ_POSTMASTER_PID)
    assert __version__ not in read_running_versions(workstation)
    with verified_load(DSNS) as writers:
        for command in (INSTALL_UPGRADE + RESTART).splitlines():
            print(workstation.run(command))
    print(workstation.attempt("holdfast status").stdout)
    assert [writer.aborted for writer in writers if writer.aborted] == []
    assert workstation.wait_until_healthy()["epoch"] == before["epoch"]
    assert run_on_hosts(workstation, READ_POSTMASTER_PID) == postmasters
    assert read_running_versions(workstation) == {__version__}

    former = before["primary"]
    with verified_load(DSNS):
        workstation.bed.hosts[former].run(f"kill -KILL $({READ_POSTMASTER_PID})")
        wait_until(lambda: json.loads(workstation.attempt("holdfast status --json").stdout)["primary"] != former)
    assert workstation.wait_until_healthy()["primary"] != former
