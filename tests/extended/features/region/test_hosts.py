"""The documented addition of a region and the disaster recovery runbook, on real hosts with TLS."""

import os
import re
import time

import pytest

from tests.support.project_files import read_commands
from tests.support.provision.workstation import DEADLINE_S, STEPS, TUTORIAL, WORKSTATION, Workstation, install_holdfast

pytestmark = [
    pytest.mark.live,
    pytest.mark.exclusive,
    pytest.mark.timeout(1200),
    pytest.mark.skipif(os.geteuid() != 0, reason="the installation switches between the users root and postgres"),
]
PSQL = "PGPASSWORD=change-me psql -U app -Atqc"
HOME_HOSTS = "for host in pg-prod-01 pg-prod-02 pg-prod-03; do ssh $host '{}'; done"
DISCONNECT = HOME_HOSTS.format("ip route add blackhole 10.2.0.0/16; ip route add blackhole 10.0.9.0/24")
RECONNECT = HOME_HOSTS.format("ip route flush type blackhole")


def test_documented_steps_add_a_region_and_recover_from_its_loss() -> None:
    (add,) = read_commands("admin/regions.md", "Adding a region on real hosts")
    (remove,) = read_commands("admin/regions.md", "Removing a region")
    select, status, decide, promote, rejoin, show, move_back = read_commands("runbooks/disaster-recovery.md")
    addresses = dict(re.findall(r"--node ([\w-]+)=([\d.]+)", TUTORIAL + add))
    with install_holdfast({**addresses, WORKSTATION: "10.0.9.10"}) as bed:
        workstation = Workstation(bed)

        def wait_for_status(text: str) -> None:
            deadline = time.monotonic() + DEADLINE_S / 2
            while text not in (done := workstation.attempt(select + status)).stdout:
                assert time.monotonic() < deadline, done.stdout + done.stderr

        bed.hosts[WORKSTATION].run("".join(STEPS[:4]))
        print(workstation.run(add))
        wait_for_status("Both regions are healthy")

        workstation.run(DISCONNECT)
        variables = "PGHOST=10.0.1.10 PGPORT=6432 PGSSLMODE=require"
        bed.hosts["pg-prod-01"].run(f"{variables} {PSQL} \"insert into greetings values ('lost')\"")
        wait_for_status("main: unreachable")
        refused = workstation.attempt(select + decide)
        assert (refused.returncode, "backup.peer_repository" in refused.stderr) == (1, True)
        decide = f"{decide.rstrip()} --skip-archive"  # as the runbook advises, because the tutorial has no repository
        promote = f"{promote.rstrip()} --skip-archive"
        refused = workstation.attempt(f"{select}holdfast region promote --skip-archive")
        assert (refused.returncode, "--fencing-command" in refused.stderr) == (1, True)
        assert "last replicated commit at" in workstation.run(select + decide)
        workstation.run("printf '#!/bin/sh\\n' > fence-region; chmod +x fence-region")  # its clients are cut off
        print(workstation.run(select + promote))
        workstation.run(f"PGHOST=10.2.1.10 {PSQL} \"insert into greetings values ('promoted')\"")

        workstation.run(RECONNECT)
        wait_for_status("main: fenced")
        assert "Lost transactions found in its WAL: 1," in workstation.run(select + rejoin)
        assert "app.public.greetings: 1 inserted" in workstation.run(f"{select}{show.rstrip()} || test $? = 1")
        wait_for_status("Both regions are healthy")
        assert "No commit was lost" in workstation.run(select + move_back)
        texts = workstation.run(f"{PSQL} \"select text from greetings where text in ('lost', 'promoted')\"")
        assert texts == "promoted\n"
        assert "no longer has a standby region" in workstation.run(remove)
