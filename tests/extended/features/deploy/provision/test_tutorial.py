"""The tutorial without Ansible, with a wheel in place of the Debian package. The tests share its cluster."""

import json
import os
import re
import shutil
import time
from base64 import b64encode
from collections.abc import Iterator, Sequence
from pathlib import Path

import pyrage
import pytest
import trustme

from holdfast.system.security.pki import CertificateAuthority
from holdfast_lab.drill.hosts.bed import Bed
from tests.support.project_files import ROOT
from tests.support.provision import commands
from tests.support.provision.workstation import (
    HOSTS,
    INSTALL_ON_HOST,
    INSTALL_ON_WORKSTATION,
    STEPS,
    WORKSTATION,
    Workstation,
    install_holdfast,
)

pytestmark = [
    pytest.mark.live,
    pytest.mark.timeout(900),
    pytest.mark.skipif(os.geteuid() != 0, reason="the installation switches between the users root and postgres"),
]

FIRST, ADDRESS = next(iter(HOSTS.items()))
ADDED = "pg-prod-04"
PSQL = "PGPASSWORD=change-me psql -U app -Atc"
INSTALL_PYRAGE = "/usr/local/lib/holdfast/*/bin/pip install --no-index /usr/local/wheels/pyrage-*.whl"
OPERATOR, READER, FOREIGN = "cluster/operator", "cluster/reader", "/usr/local/foreign"
PUT = {"key": b64encode(b"/holdfast/main/intruder").decode(), "value": ""}
KILL_ETCD = "systemctl kill --signal=KILL holdfast-etcd; systemctl stop holdfast-etcd"
HAS_IPV6 = Path("/proc/sys/net/ipv6").exists()
IPV6_MACHINES = {"pg1": "fd00:1::10", "pg2": "fd00:2::10", "w": "fd00:3::10", "laptop": "fd00:9::10"}
IPV6_NAMES = {"pg1": "pg1", "pg2": "fd00:2::10", "w": "w.example.test"}
"""The addresses that ``init`` is given."""


@pytest.fixture(scope="module")
def bed() -> Iterator[Bed]:
    addresses = {**HOSTS, ADDED: "10.0.4.10", WORKSTATION: "10.0.9.10", **(IPV6_MACHINES if HAS_IPV6 else {})}
    with install_holdfast(addresses, (WORKSTATION, "laptop")) as bed:
        yield bed


@pytest.fixture(scope="module")
def workstation(bed: Bed) -> Workstation:
    bed.hosts[WORKSTATION].run("".join(STEPS))
    authority, directory = CertificateAuthority.create("main"), bed.shared / "foreign"
    authority.save(directory)
    issued = authority.issue("operator", [])
    (directory / "tls.crt").write_text(issued.certificate_pem)
    (directory / "tls.key").write_text(issued.key_pem)
    return Workstation(bed)


def run_commands(workstation: Workstation, lines: Sequence[tuple[str, str]]) -> None:
    """Run all commands, and then report every one that failed."""
    failures = []
    for line, pattern in lines:
        print(time.strftime("%X"), "holdfast", line)  # relates a failure to the services' logs
        done = workstation.attempt(f"holdfast {line.removeprefix('! ')}")
        output = done.stdout + done.stderr
        if done.returncode not in ((1, 2) if line.startswith("!") else (0,)) or not re.search(pattern, output):
            failures.append(f"holdfast {line}: status {done.returncode}, expected {pattern!r}:\n{output[-2000:]}")
    if failures:
        pytest.fail("\n".join(failures), pytrace=False)


def test_tutorial_needs_at_most_ten_commands_and_serves(workstation: Workstation) -> None:
    lines = "".join([INSTALL_ON_HOST, INSTALL_ON_WORKSTATION, *STEPS]).splitlines()
    assert next(number for number, line in enumerate(lines, 1) if "holdfast status" in line) <= 10
    assert len({address.rpartition(".")[0] for address in HOSTS.values()}) == 3
    status = workstation.wait_until_healthy()
    assert (status["primary"], len(status["proxies"])) == ("pg-prod-02", 3)
    assert workstation.run('printf %s "$DATABASE_URL"') == status["connection_strings"]["libpq"]
    assert workstation.run(f"{PSQL} 'select count(*) from greetings'") == "2\n"
    assert workstation.attempt("test -e /etc/holdfast -o -e /var/lib/holdfast").returncode == 1
    assert json.loads(workstation.bed.hosts[FIRST].attempt("holdfast status --json").stdout)["dcs_reachable"]


def test_systemd_accepts_the_units(workstation: Workstation) -> None:
    if shutil.which("systemd-analyze") is None:
        pytest.skip("systemd is not installed")
    workstation.run("cp -a cluster copy; holdfast init copy --add --witness w1=10.0.5.10@d")
    for host in (FIRST, "w1"):
        assert workstation.run(f"systemd-analyze verify copy/hosts/{host}/systemd/*.service 2>&1") == ""


def test_doctor_checks_every_certificate_and_finds_no_fault(workstation: Workstation) -> None:
    checked = {
        (result["code"], result["subject"]) for result in workstation.run_doctor(f"--config {READER}/holdfast.toml")
    }
    assert ("certificate_expiry", "this command") in checked
    for host, address in HOSTS.items():
        etcd = f"etcd https://{address}:2379"
        subjects = (host, f"{host} API", f"{host} PostgreSQL", f"proxy {address}:6432 read port", etcd)
        assert {("certificate_expiry", subject) for subject in subjects} <= checked
        assert {(code, etcd) for code in ("etcd_authentication", "etcd_alarms", "etcd_size")} <= checked


def test_routine_commands_work_from_another_machine(workstation: Workstation) -> None:
    epoch = workstation.wait_until_healthy()["epoch"]
    workstation.run(f"echo id > ledger.csv; echo {epoch} > epoch")
    workstation.run(f"{PSQL} 'insert into greetings values (1) returning xmin' -q > xid")
    run_commands(workstation, commands.ROUTINE)


@pytest.mark.parametrize("port", [2379, 2380, 8008, 8009])
def test_http_port_refuses_plaintext_and_foreign_certificates(workstation: Workstation, port: int) -> None:
    path = "/version" if port < 8000 else "/health"
    own = f"cluster/hosts/{FIRST}/config"
    for address in HOSTS.values():
        url = f"https://{address}:{port}{path}"
        if port == 2380:  # etcd also checks that a member connects from the address in its certificate
            request = json.dumps([[url, "/etc/holdfast", "/etc/holdfast"]])
            [(status, _)] = json.loads(workstation.bed.hosts[FIRST].run(f"python3 -I /usr/local/probe.py '{request}'"))
        else:
            [(status, _)] = workstation.send((url, OPERATOR, OPERATOR))
        assert status == 200
        plaintext, foreign_ca, foreign_client, no_client = workstation.send(
            (url.replace("https", "http"), own, own), (url, FOREIGN, own), (url, own, FOREIGN), (url, own, None)
        )
        assert (plaintext[0], foreign_client[0]) == (0, 0)
        assert "certificate verify failed" in foreign_ca[1]
        assert no_client[0] == (200 if path == "/health" else 0)  # load balancers have no certificate


def test_reader_cannot_change_the_cluster(workstation: Workstation) -> None:
    config = f"--config {READER}/holdfast.toml"
    changes = ("pause", "config set work_mem=1MB", "restart --rolling", f"node reinit {FIRST}")
    run_commands(
        workstation,
        [(f"incident events {config}", "epoch"), *((f"! {c} {config}", "permission denied") for c in changes)],
    )
    login = {"name": "holdfast_reader", "password": workstation.run(f"cat {READER}/etcd-reader").strip()}
    for address in HOSTS.values():
        etcd = f"https://{address}:2379/v3"
        [(_, reply)] = workstation.send((f"{etcd}/auth/authenticate", READER, READER, login))
        anonymous, logged_in, as_member = workstation.send(
            (f"{etcd}/kv/put", READER, READER, PUT),
            (f"{etcd}/kv/put", READER, READER, PUT, json.loads(reply)["token"]),
            (f"https://{address}:2380/version", READER, READER),
        )
        assert "user name is empty" in anonymous[1]
        assert "permission denied" in logged_in[1]
        assert as_member[0] == 0


@pytest.mark.parametrize("port", [5432, 6432, 6433])
def test_postgresql_port_refuses_plaintext_and_foreign_ca(workstation: Workstation, port: int) -> None:
    for address in HOSTS.values():
        command = f"PGHOST={address} PGPORT={port} {PSQL} 'select ssl from pg_stat_ssl where pid = pg_backend_pid()'"
        assert workstation.run(command) == "t\n"  # through a proxy, this describes its connection to the server
        assert re.search("must be encrypted|no encryption", workstation.attempt(f"PGSSLMODE=disable {command}").stderr)
        assert "certificate verify failed" in workstation.attempt(f"PGSSLROOTCERT={FOREIGN}/ca.crt {command}").stderr


def test_replication_requires_tls(workstation: Workstation) -> None:
    bed = workstation.bed
    primary = HOSTS[workstation.wait_until_healthy()["primary"]]
    query = "select ssl from pg_stat_replication join pg_stat_ssl using (pid)"
    assert workstation.run(f"PGPASSWORD=$(cat cluster/operator/superuser) psql -U postgres -Atc '{query}'") == "t\nt\n"
    connection = f"host={primary} user=holdfast_replication replication=true"
    for host in HOSTS:
        command = f"PGPASSWORD=$(cat /etc/holdfast/replication) psql '{connection} sslmode=disable' -c IDENTIFY_SYSTEM"
        assert "no encryption" in bed.hosts[host].attempt(command).stderr
    consumer = "PGPASSWORD=$(cat cluster/operator/superuser) psql 'user=postgres dbname=app replication=database'"
    assert workstation.run(f"{consumer} -Atc IDENTIFY_SYSTEM").endswith("|app\n")  # through a proxy


def test_postgresql_survives_a_crash_of_its_agent(workstation: Workstation) -> None:
    bed = workstation.bed
    workstation.wait_until_healthy()
    read_pid = "head -1 /var/lib/holdfast/data/postmaster.pid"
    before = bed.hosts[FIRST].run(read_pid)
    bed.hosts[FIRST].run("systemctl kill --kill-who=main --signal=KILL holdfast-agent")
    workstation.wait_until_healthy()
    assert bed.hosts[FIRST].run(read_pid) == before


def test_bootstrap_cannot_be_repeated(workstation: Workstation) -> None:
    bed = workstation.bed
    assert bed.hosts[FIRST].attempt("test -e /var/lib/holdfast/state/bootstrap").returncode == 1
    assert "no cluster is created" in bed.hosts[FIRST].attempt(f"{FIRST}/install.sh --bootstrap").stderr
    bed.hosts[FIRST].run(f"{FIRST}/install.sh")


def test_configuration_is_changed_from_another_machine(workstation: Workstation) -> None:
    workstation.wait_until_healthy()
    workstation.run("""printf '[parameters]\\nwork_mem = "8MB"' > config.toml""")
    workstation.run("""echo 'databases.reports = {owner = "app", extensions = ["citext"]}' > cluster.toml""")
    run_commands(workstation, commands.CONFIGURATION)
    assert workstation.run(f"{PSQL} 'show max_connections'") == "150\n"


def test_host_is_added_as_documented_and_removed(workstation: Workstation) -> None:
    section = (ROOT / "docs/admin/setup.md").read_text().partition("## Adding a host")[2]
    write_files, *steps = section.partition("```sh\n")[2].partition("```")[0].splitlines()
    workstation.wait_until_healthy()
    workstation.run(write_files)
    identity = pyrage.x25519.Identity.generate()  # encrypt the host's captures, for `capture decrypt`
    workstation.run(f"""
        echo {identity} > identity
        printf '[capture]\\nrecipients = ["{identity.to_public()}"]' >> cluster/hosts/{ADDED}/config/agent.toml
        {INSTALL_PYRAGE}""")
    workstation.run("\n".join(steps))
    status = workstation.wait_until_healthy()
    assert (len(status["nodes"]), len(status["proxies"])) == (4, 4)
    assert workstation.run(f"PGHOST=10.0.4.10 {PSQL} 'select min(text) is not null from greetings'") == "t\n"
    run_commands(workstation, commands.ADDED_HOST)
    workstation.bed.hosts[ADDED].run("systemctl stop holdfast-proxy holdfast-agent")
    assert [node["name"] for node in workstation.wait_until_healthy()["nodes"]] == list(HOSTS)


def test_status_and_rebuild_work_after_the_loss_of_etcd(workstation: Workstation) -> None:
    def check_status(*, is_reachable: bool) -> None:
        while True:
            done = workstation.attempt("holdfast status --json")
            assert (done.returncode, done.stderr) == (1, "")
            if (status := json.loads(done.stdout))["dcs_reachable"] is is_reachable:
                break
        assert (status["epoch"], sorted(node["name"] for node in status["nodes"])) == (None, list(HOSTS))

    epoch = workstation.wait_until_healthy()["epoch"]
    rows = workstation.run(f"{PSQL} 'table greetings'")
    for host in HOSTS:
        workstation.bed.hosts[host].run(f"{KILL_ETCD}; rm -r /var/lib/holdfast-etcd")
    check_status(is_reachable=False)
    run_commands(
        workstation,
        [("! cluster dcs rebuild --dry-run", "no etcd endpoint answers"), ("! check setup", "cannot read the")],
    )
    assert workstation.run(f"{PSQL} 'table greetings'") == rows
    for host in HOSTS:
        workstation.bed.hosts[host].run("systemctl start holdfast-etcd")
    check_status(is_reachable=True)
    workstation.run("holdfast cluster dcs rebuild --yes")
    assert workstation.wait_until_healthy()["epoch"] > epoch
    assert workstation.run(f"{PSQL} 'table greetings'") == rows
    assert "user name is empty" in workstation.send((f"https://{ADDRESS}:2379/v3/kv/put", READER, READER, PUT))[0][1]


def test_shared_repository_recovers_a_dropped_table_and_a_lost_cluster(workstation: Workstation) -> None:
    bed = workstation.bed
    workstation.run(f"{INSTALL_PYRAGE}; install -d -o postgres -g postgres -m 700 /usr/local/backups")
    configure = """
        cd /etc/holdfast
        echo passphrase > backup-key; chown postgres: backup-key; chmod 600 backup-key
        printf '\\n[backup]\\nrepository = "/usr/local/backups"\\nkey_file = "%s"\\n' $PWD/backup-key >> agent.toml"""
    for host in HOSTS:
        bed.hosts[host].run(configure)
    workstation.wait_until_healthy()
    workstation.run("holdfast restart --rolling --agents")
    workstation.wait_until_healthy()
    run_commands(workstation, commands.BACKUP)
    assert re.search("newest: .*, verified", workstation.attempt("holdfast status").stdout)

    rows = workstation.run(f"""{PSQL} "insert into greetings values ('only in WAL')" -c 'table greetings' -q""")
    workstation.run(f"{PSQL} 'drop table greetings'")
    run_commands(workstation, commands.RESCUE)
    assert workstation.run(f"{PSQL} 'table rescued.greetings'") == rows

    workstation.run("holdfast config set work_mem=7MB && holdfast backup mark configured")
    former = workstation.wait_until_healthy()
    for host in sorted(HOSTS, key=lambda name: name == former["primary"]):  # the primary last, to avoid switchovers
        bed.hosts[host].run("systemctl stop holdfast-agent holdfast-proxy")
    for host in HOSTS:
        bed.hosts[host].run(f"{KILL_ETCD}; rm -r /var/lib/holdfast /var/lib/holdfast-etcd")
    for host in HOSTS:
        bed.hosts[host].run("install -d -o postgres -g postgres -m 700 /var/lib/holdfast{,/state}")
        bed.hosts[host].run("systemctl start holdfast-etcd")
    restore = "holdfast restore --config /etc/holdfast/agent.toml"
    assert "sudo -u postgres" in bed.hosts[FIRST].attempt(restore).stderr
    assert "Nothing was changed" in bed.hosts[FIRST].run(f"runuser -u postgres -- {restore} --dry-run")
    bed.hosts[FIRST].run(f"runuser -u postgres -- {restore}")
    for host in HOSTS:
        bed.hosts[host].run("systemctl start holdfast-agent holdfast-proxy")
    status = workstation.wait_until_healthy()
    assert (status["primary"], status["epoch"]) == (FIRST, former["epoch"] + 1)
    assert "7MB" in workstation.run(f"{PSQL} 'show work_mem'")
    assert workstation.run(f"{PSQL} 'table rescued.greetings'") == rows


def write_certificates(directory: Path) -> None:
    root = trustme.CA(key_type=trustme.KeyType.RSA)
    intermediate = root.create_child_ca(key_type=trustme.KeyType.RSA)
    directory.mkdir()
    (directory / "ca.crt").write_bytes(root.cert_pem.bytes())
    for name in (*IPV6_NAMES, "pg1_proxy", "pg2_proxy", "operator"):
        identities = (IPV6_NAMES[name], "etcd.example.test") if name in IPV6_NAMES else ()
        if name.endswith("_proxy"):
            identities = (IPV6_NAMES[name.removesuffix("_proxy")], "proxy.holdfast.invalid")
        leaf = intermediate.issue_cert(
            *identities or ["dba@example.test"], common_name=name, key_type=trustme.KeyType.RSA
        )
        (directory / f"{name}.crt").write_bytes(b"".join(part.bytes() for part in leaf.cert_chain_pems))
        (directory / f"{name}.key").write_bytes(leaf.private_key_pem.bytes())


@pytest.mark.skipif(not HAS_IPV6, reason="the kernel has no IPv6")
def test_cluster_with_dns_names_ipv6_and_own_intermediate_ca_serves(bed: Bed) -> None:
    for host in HOSTS:  # this is the last test, and two clusters would overload a small machine
        bed.hosts[host].power_off()
    workstation = Workstation(bed, "laptop")
    write_certificates(bed.shared / "own")
    hosts = "--node pg1 --node pg2=fd00:2::10 --witness w=w.example.test"
    done = workstation.attempt(f"holdfast init cluster {hosts} --certificates /usr/local/own")
    assert (done.returncode, done.stderr) == (0, "")
    workstation.run("for host in pg1 pg2 w; do scp -r cluster/hosts/$host root@$host:; done")
    refused = bed.hosts["pg1"].attempt("echo 127.0.1.1 pg1 > /etc/hosts; pg1/install.sh --bootstrap")
    assert "pg1 does not resolve to an address that other hosts can reach" in refused.stderr
    for name in IPV6_MACHINES:
        bed.hosts[name].run(r"printf '127.0.0.1 localhost\nfd00:1::10 pg1\nfd00:3::10 w.example.test\n' > /etc/hosts")
    for name in IPV6_NAMES:
        bed.hosts[name].run(f"{name}/install.sh {'--bootstrap' if name == 'pg1' else ''}")
    workstation.run("until holdfast config policy set durability=degrading; do sleep 1; done")
    workstation.wait_until_healthy()
    workstation.run_doctor()
    psql = "PGPASSWORD=$(cat cluster/operator/superuser) psql -U postgres -Atc"
    workstation.run(f"PGHOST=pg1 {psql} 'create table t as select 1'")
    workstation.run("holdfast switchover --to pg2")
    assert workstation.wait_until_healthy()["primary"] == "pg2"
    assert workstation.run(f"PGHOST=pg1 {psql} 'select inet_server_addr() from t'") == "fd00:2::10\n"
    assert workstation.send(("https://pg1:2380/version", "cluster/operator", "cluster/operator"))[0][0] == 0
