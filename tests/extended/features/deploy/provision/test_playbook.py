"""The guide's playbook on minimal Debian hosts. The tests of a class use one cluster in order."""

import json
import re
import resource
import shutil
import signal
import ssl
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from holdfast import __version__
from tests.support.project_files import read_commands
from tests.support.provision.load import verified_load, wait_for_commits, wait_until
from tests.support.provision.packages import build_packages
from tests.support.provision.playbook import ADDRESSES, DECLARED, FILE, ControlNode, boot_bare_hosts
from tools.debian_root import SUITES, find_missing_prerequisite

pytestmark = [pytest.mark.live, pytest.mark.timeout(3600)]  # the first run compiles the proxy

NEW = f"{__version__}+next"
FIRST = next(iter(ADDRESSES))
CHECK, PLAY_AGAIN = read_commands("admin/ansible.md")[0].splitlines()
READ_FILES = "find /etc /usr/lib /var/lib/{dpkg,apt} -printf '%p %u %g %m %T@\\n' | sort | sha256sum; ls /var/lib"
READ_SERVER_PIDS = "head -1 /var/lib/holdfast/data/postmaster.pid; systemctl show --property=MainPID holdfast-etcd"
READ_PROCESSES = f"{READ_SERVER_PIDS}; systemctl show --property=MainPID holdfast-{{agent,proxy,vip}}"
MACHINE_FINDINGS = {"disk_encryption", "memory_overcommit", "reserved_capacity"}
"""Findings of `check setup` about the disk and the kernel, which an installation in a container cannot change."""
if resource.getrlimit(resource.RLIMIT_NOFILE)[1] < 65536:  # the units cannot raise it either
    MACHINE_FINDINGS.add("open_files")


@pytest.fixture(scope="module", params=SUITES)
def suite(request: pytest.FixtureRequest) -> str:
    if reason := find_missing_prerequisite():
        pytest.skip(reason)
    return str(request.param)


@pytest.fixture(scope="module")
def packages(suite: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Path]]:
    """Run the guide's first command. It needs the network, which the machines lack."""
    output = tmp_path_factory.mktemp("dist")
    yield build_packages(suite, output)
    shutil.rmtree(output)


@pytest.fixture(scope="module")
def new_packages(suite: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Path]]:
    output = tmp_path_factory.mktemp("dist")
    yield build_packages(suite, output, "--version", NEW)
    shutil.rmtree(output)


@pytest.fixture(scope="class")
def control(suite: str, packages: list[Path]) -> Iterator[ControlNode]:
    with boot_bare_hosts(suite, packages) as control:
        assert control.run_on_hosts("command -v holdfast etcd psql pgbackrest ip sudo cc || true") == [""] * 3
        control.install_packages(packages)
        control.write_file(FILE)
        yield control


def check_findings(control: ControlNode) -> None:
    for command in ("check setup", "check", "status"):
        findings = json.loads(control.attempt(f"holdfast {command} --json").stdout)["findings"]
        problems = [finding for finding in findings if finding["severity"] in ("warning", "error", "alarm")]
        print(command, [(finding["code"], finding["subject"]) for finding in problems])
        accepted = MACHINE_FINDINGS if command == "check setup" else set()
        assert [finding for finding in problems if finding["code"] not in accepted] == []


def check_secrets(control: ControlNode, output: str) -> None:
    """Check that no password, key or archive of them is in the output, a log or a temporary file."""
    secrets = control.run("awk 1 app.password cluster/secrets/*; sed -sn 3p $(find cluster -name '*.key')").split()
    assert len(secrets) > 10
    secrets.append("H4sIAAAA")  # the header of gzip in Base64
    for text in (output, *control.run_on_hosts("journalctl --all --output=json")):
        assert "holdfast" in text
        assert [secret for secret in secrets if secret in text] == []
    (control.bed.shared / "secrets").write_text("\n".join(secrets))
    for host in control.bed.hosts.values():
        places = "/tmp /var/tmp /run /dev/shm /home /root/.ansible /var/cache/holdfast*"
        assert host.attempt(f"grep -rlF -f /usr/local/secrets {places}").stdout == ""


def read_served_certificates() -> set[str]:
    return {ssl.get_server_certificate((address, port)) for address in ADDRESSES.values() for port in (8008, 8009)}


@pytest.mark.usefixtures("new_packages")  # built before this process enters the machines' network
class TestTutorial:
    def test_check_mode_changes_nothing_on_bare_hosts(self, control: ControlNode) -> None:
        before = control.run_on_hosts(READ_FILES)
        assert control.play(command=CHECK).changed_hosts == {"localhost", *ADDRESSES}
        assert control.run_on_hosts(READ_FILES) == before
        assert control.machine.run("ls; ls /dev/shm").split() == ["cluster.yml", "dist"]

    def test_limit_is_refused(self, control: ControlNode) -> None:
        run = control.attempt_play(f"--inventory {FIRST}, --limit {FIRST}")
        assert run.exit_status != 0
        assert "omit --limit" in run.output

    def test_unknown_host_key_is_refused(self, control: ControlNode) -> None:
        before = control.run_on_hosts(READ_FILES)
        control.machine.run(f"ssh-keygen -R {ADDRESSES[FIRST]}")
        run = control.attempt_play()
        control.machine.run("mv .ssh/known_hosts.old .ssh/known_hosts")
        assert run.exit_status != 0
        assert "Host key verification failed" in run.output
        assert control.run_on_hosts(READ_FILES) == before

    def test_existing_data_or_used_port_is_refused_before_any_host_changes(self, control: ControlNode) -> None:
        _, second, third = control.hosts
        second.run("mkdir -p /var/lib/holdfast/data; echo 15 > /var/lib/holdfast/data/PG_VERSION")
        third.run("systemd-run --unit=other --socket-property=ListenStream=0.0.0.0:5432 sleep infinity")
        before = control.run_on_hosts(READ_FILES)
        run = control.attempt_play()
        assert control.run_on_hosts(READ_FILES) == before
        second.run("rm -r /var/lib/holdfast")
        third.run("systemctl is-active other.socket; systemctl stop 'other.*'")
        control.machine.run("rm -r cluster")
        assert run.exit_status != 0
        assert re.search("Error: .*/var/lib/holdfast/data", run.output)
        assert re.search("Error: .*5432", run.output)

    def test_one_run_installs_a_cluster_with_a_verified_backup(self, control: ControlNode) -> None:
        output = control.play("-vvv --diff").output
        status = json.loads(control.run("holdfast status --json"))
        assert (len(status["nodes"]), status["tolerates_primary"], status["backups"]["state"]) == (3, True, "verified")
        summary = output.partition("TASK [Show how to connect]")[2]
        uri = status["connection_strings"]["libpq"]
        assert f"//{DECLARED['vip']}:6432/" in uri
        assert uri in summary
        assert status["consoles"][0] in summary
        assert control.machine.run(f"PGPASSWORD=$(cat app.password) psql '{uri}' -U app -Atc 'select 1'") == "1\n"
        assert control.run_on_hosts("pg_lsclusters --no-header; ! systemctl -q is-active etcd") == [""] * 3
        check_secrets(control, output)

    def test_new_cluster_has_no_preventable_warning(self, control: ControlNode) -> None:
        check_findings(control)

    def test_client_writes_before_and_after_a_switchover(self, control: ControlNode) -> None:
        control.run("""
            psql -c "create table greetings as select 'hello' as text"
            holdfast switchover --to pg-prod-02
            psql -c "insert into greetings values ('hello again')"
        """)
        assert control.wait_until_healthy()["primary"] == "pg-prod-02"

    def test_second_run_changes_nothing(self, control: ControlNode) -> None:
        before = control.run_on_hosts(f"{READ_FILES}; {READ_PROCESSES}")
        assert control.play(command=CHECK).changed_hosts == set()
        assert control.play(command=PLAY_AGAIN).changed_hosts == set()
        assert control.run_on_hosts(f"{READ_FILES}; {READ_PROCESSES}") == before

    def test_upgrade_restarts_nothing_while_a_host_is_impaired(
        self, control: ControlNode, new_packages: list[Path]
    ) -> None:
        control.install_packages(new_packages)
        before = control.run_on_hosts(READ_PROCESSES)
        # The host accepts logins, but its etcd member is cut off.
        rules = "chain input { type filter hook input priority 0; tcp dport 2380 drop; tcp sport 2380 drop; };"
        control.hosts[2].run(f"nft 'table inet fault {{ {rules} }}'")
        run = control.attempt_play("-e holdfast_timeout_s=20")
        control.hosts[2].run("nft delete table inet fault")
        assert run.exit_status != 0
        assert "so nothing further is changed" in run.output
        assert control.run_on_hosts(READ_PROCESSES)[:2] == before[:2]
        assert set(control.wait_until_healthy()["versions"].values()) == {__version__}

    def test_killed_upgrade_is_completed_without_restarting_a_server(self, control: ControlNode) -> None:
        epoch = control.wait_until_healthy()["epoch"]
        servers = control.run_on_hosts(READ_SERVER_PIDS)
        with verified_load([control.build_dsn(address) for address in (DECLARED["vip"], ADDRESSES[FIRST])]) as writers:
            control.attempt_play(kill_at=r"PLAY \[Restart.*PLAY \[Restart")
            assert set(control.wait_until_healthy()["versions"].values()) == {__version__, NEW}
            control.play()
        assert [writer.aborted for writer in writers if writer.aborted and DECLARED["vip"] not in writer.dsn] == []
        status = control.wait_until_healthy()
        assert (status["epoch"], set(status["versions"].values())) == (epoch, {NEW})
        assert control.run_on_hosts(READ_SERVER_PIDS) == servers

    def test_cluster_survives_a_power_loss_of_the_primary_and_of_all_hosts(self, control: ControlNode) -> None:
        with verified_load([control.build_dsn(DECLARED["vip"])]) as writers:
            control.bed.hosts[control.wait_until_healthy()["primary"]].power_off()
            wait_for_commits(writers)
            for host in control.hosts:
                host.power_off()
            for host in control.hosts:
                control.power_on(host)
            control.wait_until_healthy()

    def test_lost_cluster_is_restored_and_never_created_again(self, control: ControlNode) -> None:
        read_rows = "psql -Atc 'table greetings' -c 'select id from writes order by id'"
        rows = control.run(read_rows)
        control.run("holdfast backup mark lost")
        for host in control.hosts:
            host.power_off()
        for host in control.hosts:
            for directory in (*host.disk.glob("var/lib/holdfast*"), *host.disk.glob("etc/holdfast*")):
                shutil.rmtree(directory)
            control.power_on(host)
        run = control.attempt_play()
        assert run.exit_status != 0
        assert "no node has its data" in run.output
        control.run_on_hosts("systemctl stop holdfast-agent holdfast-proxy")
        (restore,) = read_commands("admin/restore.md", "Rebuilding a lost cluster")
        control.hosts[1].run(f"cd /; runuser -u postgres -- sh -ec '{restore}'")
        control.play()
        assert control.wait_until_healthy()["backups"]["state"] == "verified"
        assert control.run(read_rows) == rows


class TestGrowth:
    """The operator logs in as a user with sudo, and only edits the file."""

    @staticmethod
    def declare(control: ControlNode, *keys: str, **values: object) -> None:
        """Write the guide's file with only the optional `keys`, and with other `values`."""
        document = {key: DECLARED[key] for key in ("name", "hosts", "roles", "databases", *keys)}
        control.write_file(yaml.safe_dump(document | values))

    def test_killed_installation_of_one_host_is_completed(self, control: ControlNode) -> None:
        control.run_on_hosts("""
            apt-get update; apt-get install -y sudo
            useradd --create-home dba; mv .ssh ~dba; chown -R dba: ~dba
            echo 'dba ALL=(ALL) NOPASSWD: ALL' > /etc/sudoers.d/dba""")
        control.machine.run("echo User dba > .ssh/config")
        self.declare(control, hosts={FIRST: DECLARED["hosts"][FIRST]})
        assert control.attempt_play(kill_at=r"PLAY \[Wait for the cluster").exit_status == -signal.SIGKILL
        control.play()
        status = json.loads(control.run("holdfast status --json"))
        assert (len(status["nodes"]), status["tolerates_primary"]) == (1, False)

    def test_host_that_is_down_stops_the_run_before_any_change(self, control: ControlNode) -> None:
        self.declare(control)
        *running, down = control.hosts
        before = [host.run(READ_FILES) for host in running]
        down.power_off()
        run = control.attempt_play()
        control.power_on(down)
        assert run.exit_status != 0
        assert f"[{down.name}]: UNREACHABLE" in run.output
        assert [host.run(READ_FILES) for host in running] == before

    def test_cluster_grows_to_three_hosts_without_losing_a_commit(self, control: ControlNode) -> None:
        with verified_load([control.build_dsn(ADDRESSES[FIRST])]):
            # The other host is still installing its packages.
            assert control.attempt_play(kill_at=r"packages.sh install.*changed: ").exit_status == -signal.SIGKILL
            control.play()
        status = control.wait_until_healthy()
        assert (len(status["nodes"]), len(status["proxies"]), status["tolerates_primary"]) == (3, 3, True)

    def test_address_and_repository_are_added_without_losing_a_commit(self, control: ControlNode) -> None:
        self.declare(control, "vip", "backup")
        with verified_load([control.build_dsn(ADDRESSES[FIRST])]):
            output = control.play().output
        assert f"//{DECLARED['vip']}:6432/" in output
        assert control.run("psql -Atc 'select 1'") == "1\n"
        assert control.wait_until_healthy()["backups"]["state"] == "verified"

    def test_certificates_are_renewed_without_a_restart(self, control: ControlNode) -> None:
        certificates = read_served_certificates()
        processes = control.run_on_hosts(READ_PROCESSES)
        self.declare(control, "vip", "backup", certificates={"validity_days": 400})
        with verified_load([control.build_dsn(DECLARED["vip"])]) as writers:
            output = control.play("-vvv").output
            wait_until(lambda: read_served_certificates().isdisjoint(certificates))
        assert [writer.aborted for writer in writers if writer.aborted] == []
        assert control.run_on_hosts(READ_PROCESSES) == processes
        check_secrets(control, output)

    def test_grown_cluster_is_complete_and_survives_the_loss_of_its_first_host(self, control: ControlNode) -> None:
        assert control.play().changed_hosts == set()
        check_findings(control)
        with verified_load([control.build_dsn(DECLARED["vip"])]):
            control.bed.hosts[FIRST].power_off()
