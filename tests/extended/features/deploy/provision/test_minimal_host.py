"""The installer on a host that has only what the services need."""

import os
import subprocess
import sys

import pytest

PROGRAM = (
    "from holdfast.features.deploy.provision.installer import run_program; print(run_program('id', user='postgres'))"
)


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
def test_commands_run_as_postgres_without_a_pam_configuration() -> None:
    script = 'mount -t tmpfs none /etc/pam.d && exec "$@"'
    command = ["unshare", "--mount", "sh", "-c", script, "sh", sys.executable, "-c", PROGRAM]
    identity = subprocess.check_output(command, text=True)
    assert identity.split() == subprocess.check_output(["id", "postgres"], text=True).split()
