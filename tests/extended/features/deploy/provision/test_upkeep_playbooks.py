"""Restores, a reinstallation and renewals on the guide's hosts. The tests use one cluster in order."""

import shlex
import shutil
import signal
import ssl
import subprocess
from collections.abc import Iterator

import pytest

from holdfast_lab.drill.hosts.disk import copy_disk
from tests.support.project_files import read_commands
from tests.support.provision.load import verified_load, wait_until
from tests.support.provision.packages import build_packages
from tests.support.provision.playbook import ADDRESSES, DECLARED, FILE, ControlNode, boot_bare_hosts
from tools.debian_root import SUITE, find_missing_prerequisite, provide_root

pytestmark = [pytest.mark.live, pytest.mark.timeout(3600)]  # the first run compiles the proxy

RESTORE, UNDO, CONFIRM = "".join(read_commands("admin/restore.md", "Restoring the cluster in place")).splitlines()
(SCHEDULE,) = read_commands("admin/ansible.md", "Renewing certificates")
SYSTEM = "system: {locales: [de_DE.UTF-8], directories: [/srv/fast], postgres_uid: 26}\n"
AS_SUPERUSER = "PGPASSWORD=$(cat cluster/operator/superuser) psql -U postgres app -XAt -v ON_ERROR_STOP=1"
READ_PROCESSES = "systemctl show --property=MainPID holdfast-{agent,etcd,proxy}"
CHECK_EXPIRY = "openssl x509 -checkend 0 -in /usr/local/served.crt"
VALIDITY_S = 180


@pytest.fixture(scope="module")
def control(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlNode]:
    if reason := find_missing_prerequisite():
        pytest.skip(reason)
    packages = build_packages(SUITE, tmp_path_factory.mktemp("dist"))
    with boot_bare_hosts(SUITE, packages) as control:
        control.install_packages(packages)
        control.write_file(FILE.replace("/mnt/backups", "/mnt/backup") + SYSTEM)
        assert control.attempt_play().exit_status != 0
        control.write_file(FILE + SYSTEM)
        control.play()
        query(control, "CREATE TABLESPACE fast LOCATION '/srv/fast'")
        query(control, "CREATE TABLE t (n int) TABLESPACE fast")
        yield control


def query(control: ControlNode, statement: str) -> list[str]:
    return control.run(f"{AS_SUPERUSER} -c {shlex.quote(statement)}").split()


def write_around_mark(control: ControlNode, kept: int, damage: int) -> None:
    query(control, f"INSERT INTO t VALUES ({kept})")
    control.run("holdfast backup mark before-release")
    query(control, f"INSERT INTO t VALUES ({damage})")


def check_rows(control: ControlNode, *numbers: int) -> None:
    assert control.wait_until_healthy()["backups"]["state"] == "verified"
    assert query(control, "SELECT n FROM t ORDER BY n") == list(map(str, numbers))
    assert control.run_on_hosts("readlink /var/lib/holdfast/data/pg_tblspc/*") == ["/srv/fast\n"] * 3


def test_wrong_target_or_destination_is_refused_while_the_cluster_serves(control: ControlNode) -> None:
    before = control.run_on_hosts(READ_PROCESSES)
    run = control.attempt_play(command=RESTORE)
    assert run.exit_status != 0
    assert "before-release" in run.output
    write_around_mark(control, 1, -1)
    control.hosts[2].run("mkdir /srv/fast/PG_14_1")
    run = control.attempt_play(command=RESTORE)
    control.hosts[2].run("rmdir /srv/fast/PG_14_1")
    assert run.exit_status != 0
    assert "PG_14_1 is not known" in run.output
    assert control.run_on_hosts(READ_PROCESSES) == before


def test_restore_keeps_the_tablespace_on_its_volume(control: ControlNode) -> None:
    control.play(command=RESTORE)
    check_rows(control, 1)


def test_second_restore_is_continued_after_a_kill_in_each_phase(control: ControlNode) -> None:
    write_around_mark(control, 2, -2)
    for task in ("step: stop agent", "step: set aside", "step: restore", "step: release", "Wait for holdfast status"):
        assert control.attempt_play(command=RESTORE, kill_at=rf"TASK \[[^\]\n]*{task}").exit_status == -signal.SIGKILL
        if task == "step: restore":
            for host in control.hosts:
                host.power_off()
            for host in control.hosts:
                control.power_on(host)
            assert "a restore is unfinished" in control.attempt_play().output
    control.play(command=RESTORE)
    check_rows(control, 1, 2)


def test_restore_is_undone_until_it_is_confirmed(control: ControlNode) -> None:
    control.play(command=UNDO)
    check_rows(control, -2, 1, 2)
    control.play(command=CONFIRM)
    assert control.run_on_hosts("find /srv /var/lib/holdfast* -name 'former-*' -o -name 'undone-*'") == [""] * 3
    assert "no unconfirmed restore" in control.attempt_play(command=UNDO).output
    check_rows(control, -2, 1, 2)


def test_one_run_brings_a_wiped_host_back(control: ControlNode) -> None:
    host = control.hosts[2]
    host.power_off()
    names = ("etc/apt/sources.list", "etc/fstab", "root/.ssh/authorized_keys")
    kept = {name: (host.disk / name).read_bytes() for name in names}
    shutil.rmtree(host.disk)
    copy_disk(host.disk, provide_root(["dbus", "systemd", "systemd-sysv", "openssh-server", "python3"], SUITE))
    for name in ("root/.ssh", "mnt/backups"):
        (host.disk / name).mkdir(parents=True, exist_ok=True)
    for name, content in kept.items():
        (host.disk / name).write_bytes(content)
    control.power_on(host)
    control.play()
    check_rows(control, -2, 1, 2)
    assert host.run("id -u postgres; locale -a | grep de_DE").split() == ["26", "de_DE.utf8"]
    control.run(f"holdfast switchover --to {host.name}")


def test_timer_outlives_three_certificates_without_a_client_error(control: ControlNode) -> None:
    control.wait_until_healthy()
    # The operator's machine has no service manager, so a host takes its place.
    machine = control.hosts[0]
    machine.run("apt-get install -y --no-install-recommends ansible-core")
    subprocess.run(["cp", "-a", control.clone / "cluster", control.clone / ".ssh", machine.path("/root")], check=True)
    machine.run("cat .ssh/id_ed25519.pub >>.ssh/authorized_keys")
    validity = f"certificates: {{validity_days: {VALIDITY_S / 86_400}}}\n"
    machine.path("/root").joinpath("cluster.yml").write_text(FILE + SYSTEM + validity)
    processes = control.run_on_hosts(READ_PROCESSES)
    with verified_load([control.build_dsn(DECLARED["vip"])]) as writers:
        machine.run(f"export LANG=C.UTF-8; holdfast init cluster --file cluster.yml; {SCHEDULE}")
        for _ in range(3):
            served = ssl.get_server_certificate((ADDRESSES[machine.name], 8009))
            control.bed.shared.joinpath("served.crt").write_text(served)

            wait_until(lambda: control.machine.attempt(CHECK_EXPIRY).returncode != 0)
            assert query(control, "SELECT count(*) FROM pg_stat_replication") == ["2"]
    assert [writer.aborted for writer in writers if writer.aborted] == []
    assert control.run_on_hosts(READ_PROCESSES) == processes
