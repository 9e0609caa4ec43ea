"""The three-host tutorial, executed as written with an installed wheel. The tests share its cluster."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from holdfast.security.pki import CertificateAuthority
from tests.support.project_files import ROOT
from tests.support.provision.machines import DEADLINE_S, Machines, create_machines
from tests.support.sandbox.supervision import until

pytestmark = [
    pytest.mark.live,
    pytest.mark.timeout(900),
    pytest.mark.skipif(os.geteuid() != 0, reason="the installation switches between the users root and postgres"),
]

TUTORIAL = (ROOT / "docs/tutorial/three-hosts.md").read_text()
HOSTS = dict(re.findall(r"^\| `([\w-]+)` \| ([\d.]+) \|", TUTORIAL, re.MULTILINE))
INSTALL, *STEPS = re.findall(r"```sh\n(.*?)```", TUTORIAL, re.DOTALL)
EXPORTS = "".join(re.findall(r"^export .*\n", "".join(STEPS), re.MULTILINE))
OPERATOR = "workstation"
FIRST, ADDRESS = next(iter(HOSTS.items()))
PSQL = "PGPASSWORD=change-me psql -U app -Atc"


def build_wheels(directory: Path) -> None:
    """Build Holdfast's wheel, uncompiled because PATH has no compiler, and download its locked dependencies."""
    pip = [sys.executable, "-m", "pip", "--quiet"]
    subprocess.run([*pip, "download", "--no-deps", "-r", ROOT / "requirements.lock", "-d", directory], check=True)
    subprocess.run([*pip, "wheel", "--no-deps", ROOT, "-w", directory], env={**os.environ, "PATH": "/none"}, check=True)


@pytest.fixture(scope="module")
def machines() -> Iterator[Machines]:
    shared = Path(tempfile.mkdtemp(prefix="holdfast-test-"))
    try:
        build_wheels(shared / "wheels")
        with create_machines(shared, {**HOSTS, OPERATOR: "10.0.9.10"}) as machines:
            # One installation serves all machines, because they share /usr/local.
            machines.run(OPERATOR, f"cd /usr/local/wheels\nexport PIP_NO_INDEX=1 PIP_FIND_LINKS=$PWD\n{INSTALL}")
            machines.run(OPERATOR, "".join(STEPS))
            yield machines
    finally:
        shutil.rmtree(shared)


def operate(machines: Machines, script: str) -> str:
    return machines.run(OPERATOR, EXPORTS + script)


def wait_until_healthy(machines: Machines) -> Any:
    outputs = []

    def is_healthy() -> bool:
        done = machines.attempt(OPERATOR, EXPORTS + "holdfast status --json")
        outputs.append(done.stdout)
        return done.returncode == 0

    until(is_healthy, "the cluster is healthy", deadline_s=DEADLINE_S)
    return json.loads(outputs[-1])


def test_tutorial_needs_at_most_ten_commands_and_serves(machines: Machines) -> None:
    lines = "".join([INSTALL, *STEPS]).splitlines()
    assert next(number for number, line in enumerate(lines, 1) if "holdfast status" in line) <= 10
    assert len({address.rpartition(".")[0] for address in HOSTS.values()}) == 3
    status = wait_until_healthy(machines)
    assert (status["primary"], len(status["proxies"])) == ("pg-prod-02", 3)
    assert operate(machines, f"{PSQL} 'select count(*) from greetings'") == "2\n"
    assert machines.attempt(OPERATOR, "test -e /etc/holdfast -o -e /var/lib/holdfast").returncode == 1
    for host in HOSTS:
        assert machines.run(host, "holdfast status --json || true").startswith("{")


def test_systemd_accepts_the_units(machines: Machines) -> None:
    if shutil.which("systemd-analyze") is None:
        pytest.skip("systemd is not installed")
    operate(machines, "holdfast init cluster --add --witness w1=10.0.4.10@d")
    for host in (FIRST, "w1"):
        assert operate(machines, f"systemd-analyze verify cluster/hosts/{host}/systemd/* 2>&1") == ""


COMMANDS = {
    "status": "",
    "check failover": "",
    "check consistency": "",
    "policy set objective_rto_ms=20000": "",
    "policy show": "",
    "pause": "",
    "resume": "",
    "approve": "need no approval",
    "switchover --dry-run": "",
    "events": "",
    "incident list": "",
    "incident show": "",
    "incident report --output report.html": "",
    "incident export": "",
    "incident verify": "",
    "capture list": "",
    "capture show": "no matching capture",
    "capture verify": "no matching capture",
    "capture download --output capture": "no matching capture",
    "capture decrypt --identity cluster/operator/ca.crt --output plain": "no matching capture",
    "lost show": "",
    "lost rows": "no report with salvaged rows",
    "lost sql": "no report with salvaged rows",
    "lost reconcile --ledger ledger.csv --key id": "no rows were lost",
    "outcome $(cat xid) --epoch 2": "",
    "index list": "",
    "index build 0123456789abcdef": "no index is suggested",
    "index drop-invalid": "",
    "quarantine list": "",
    "quarantine keep 0123456789abcdef": "there is no quarantined query",
    "quarantine release 0123456789abcdef": "there is no quarantined query",
    "ramp show": "",
    "ramp hold": "",
    "ramp resume": "",
    "ramp faster": "",
    "ramp end": "",
    "dcs rebuild --dry-run": "is valid: nothing to do",
}
"""Each command, with the answer by which the cluster refuses it if there is nothing to act on."""


def test_cluster_commands_work_from_another_machine(machines: Machines) -> None:
    wait_until_healthy(machines)
    operate(machines, f"echo id > ledger.csv; {PSQL} 'insert into greetings values (1) returning xmin' -q > xid")
    unexpected = []
    for command, refusal in COMMANDS.items():
        done = machines.attempt(OPERATOR, f"{EXPORTS}holdfast {command}")
        output = done.stdout + done.stderr
        if not (done.returncode in (1, 2) and refusal in output if refusal else done.returncode == 0):
            unexpected.append(f"{command}: status {done.returncode}: {output[-500:]}")
    assert not unexpected, "\n".join(unexpected)


@pytest.mark.parametrize("port", [2379, 2380, 8008, 8009])
def test_http_port_refuses_plaintext_and_foreign_certificates(machines: Machines, port: int) -> None:
    path = "/version" if port < 8000 else "/health"
    own, foreign = "cluster/operator", write_foreign_certificate(machines)

    def connect(address: str, scheme: str, ca: str, client: str | None) -> bool:
        load = f"context.load_cert_chain('{client}/tls.crt', '{client}/tls.key'); " if client else ""
        script = (
            f"import ssl, urllib.request; context = ssl.create_default_context(cafile='{ca}/ca.crt'); "
            f"{load}urllib.request.urlopen('{scheme}://{address}:{port}{path}', context=context)"
        )
        return machines.attempt(OPERATOR, f'python3 -I -c "{script}"').returncode == 0

    wait_until_healthy(machines)
    for address in HOSTS.values():
        assert connect(address, "https", own, own)
        assert not connect(address, "http", own, own)
        assert not connect(address, "https", foreign, own)
        assert not connect(address, "https", own, foreign)
        assert connect(address, "https", own, None) == (path == "/health")  # load balancers have no certificate


def write_foreign_certificate(machines: Machines) -> str:
    authority, directory = CertificateAuthority.create("main"), machines.shared / "foreign"
    authority.save(directory)
    issued = authority.issue("operator", [])
    (directory / "tls.crt").write_text(issued.certificate_pem)
    (directory / "tls.key").write_text(issued.key_pem)
    return "/usr/local/foreign"


@pytest.mark.parametrize("port", [5432, 6432, 6433])
def test_postgresql_port_refuses_plaintext_and_foreign_ca(machines: Machines, port: int) -> None:
    foreign = write_foreign_certificate(machines)
    for address in HOSTS.values():
        command = f"PGHOST={address} PGPORT={port} {PSQL} 'select ssl from pg_stat_ssl where pid = pg_backend_pid()'"
        assert operate(machines, command) == "t\n"  # through a proxy, this describes its connection to the server
        assert re.search(
            "TLS|SSL|no encryption", machines.attempt(OPERATOR, f"{EXPORTS}PGSSLMODE=disable {command}").stderr
        )
        refused = machines.attempt(OPERATOR, f"{EXPORTS}PGSSLROOTCERT={foreign}/ca.crt {command}")
        assert "certificate verify failed" in refused.stderr


def test_replication_requires_tls(machines: Machines) -> None:
    primary = HOSTS[wait_until_healthy(machines)["primary"]]
    query = "select ssl from pg_stat_replication join pg_stat_ssl using (pid)"
    assert (
        operate(machines, f"PGPASSWORD=$(cat cluster/operator/superuser) psql -U postgres -Atc '{query}'") == "t\nt\n"
    )
    connection = f"host={primary} user=holdfast_replication replication=true"
    for host in HOSTS:
        command = f"PGPASSWORD=$(cat /etc/holdfast/replication) psql '{connection} sslmode=disable' -c IDENTIFY_SYSTEM"
        assert "no encryption" in machines.attempt(host, command).stderr


def test_postgresql_survives_a_crash_of_its_agent(machines: Machines) -> None:
    wait_until_healthy(machines)
    read_pid = "head -1 /var/lib/holdfast/data/postmaster.pid"
    before = machines.run(FIRST, read_pid)
    machines.run(FIRST, "systemctl kill holdfast-agent; systemctl start holdfast-agent")
    wait_until_healthy(machines)
    assert machines.run(FIRST, read_pid) == before


def test_bootstrap_cannot_be_repeated(machines: Machines) -> None:
    assert machines.attempt(FIRST, "test -e /var/lib/holdfast/state/bootstrap").returncode == 1
    assert "no cluster is created" in machines.attempt(FIRST, f"{FIRST}/install.sh --bootstrap").stderr
    machines.run(FIRST, f"{FIRST}/install.sh")
