"""The program of ``install.sh``, below a temporary root directory. tests/extended/hosts runs it under systemd."""

import itertools
import os
import shutil
import socket
from contextlib import closing, suppress
from datetime import timedelta
from pathlib import Path

import pytest

from holdfast.features.deploy.provision import installer
from holdfast.features.deploy.provision.installer import Installer, InstallError
from holdfast.system.security import pki
from holdfast.system.security.pki import CertificateAuthority
from holdfast.system.security.renewal import CertificateFile
from tests.support.provision.cluster_file import declare_hosts, edit, read_tree, remove_records, run_init

VIP = "10.0.0.9"


class Machine:
    """The files of n1, and its services with the configuration that each has read."""

    def __init__(self, base: Path) -> None:
        self.root = base / "root"
        self.config = self.root / "etc/holdfast"
        self.directory = base / "cluster"
        self.running: dict[str, dict[str, str]] = {}
        self.restarts: list[str] = []
        self.steps_left = -1

    def count_step(self) -> None:
        self.steps_left -= 1
        if self.steps_left == -1:
            raise InterruptedError

    def run_program(self, *command: str, user: str | None = None) -> str:
        match command:
            case ("id", "-u"):
                return "0"
            case ("systemctl", "show", *_, unit):
                return str(int(unit in self.running))
            case ("systemctl", "enable", *units):
                for unit in units:
                    (self.root / f"etc/systemd/system/multi-user.target.wants/{unit}.service").mkdir(parents=True)
            case ("systemctl", "start", *units):
                self.running = dict.fromkeys(units, read_tree(self.config)) | self.running
            case ("systemctl", "stop", unit):
                self.running.pop(unit, None)
            case ("systemctl", "restart", unit):
                assert unit not in ("holdfast-agent", "holdfast-etcd")
                self.running[unit] = read_tree(self.config)
                self.restarts.append(unit)
            case ("holdfast", "node", "restart", "n1", "--agent", *_):
                assert user == "postgres"
                self.running["holdfast-agent"] = read_tree(self.config)
                self.restarts.append("agent")
        self.count_step()
        return ""

    def install(self, *, restart: bool = False, bootstrap: bool = False) -> Installer:
        with closing(Installer(self.directory / "hosts/n1", self.root)) as run:
            run.plan(bootstrap=bootstrap)
            run.install()
            if restart:
                run.restart()
            return run

    def assert_refused(self, message: str, *, bootstrap: bool = False) -> None:
        before = read_tree(self.root)
        with pytest.raises(InstallError, match=message):
            self.install(bootstrap=bootstrap)
        assert read_tree(self.root) == before


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Machine:
    machine = Machine(tmp_path)
    monkeypatch.setattr(os, "fsync", lambda _: machine.count_step())
    monkeypatch.setattr(installer, "run_program", machine.run_program)
    monkeypatch.setattr(installer, "find_program", lambda _: "/usr/lib/holdfast/versions/2/bin/holdfast")
    monkeypatch.setattr(installer.Access, "resolve", lambda access: (os.geteuid(), os.getegid(), access.mode))
    run_init(machine.directory)
    return machine


def test_only_the_services_that_need_it_are_restarted_and_only_on_request(machine: Machine) -> None:
    assert machine.install().pending_restart == []
    assert machine.install(restart=True).changes == []
    run_init(machine.directory, certificates={"validity_days": 400})
    assert len(machine.install(restart=True).changes) == 2
    run_init(machine.directory, hosts=declare_hosts(1, 2, 3, 4))
    assert machine.install().pending_restart == ["agent"]
    assert machine.restarts == []
    assert machine.install(restart=True).changes == ["restart holdfast-agent"]
    (machine.root / "proc/1").mkdir(parents=True)
    for build, expected in ((2, []), (1, ["agent", "proxy"])):
        (machine.root / "proc/1/cmdline").write_text(f"/usr/lib/holdfast/versions/{build}/bin/python\0")
        assert machine.install().pending_restart == expected


@pytest.mark.parametrize("is_update", [False, True])
def test_run_is_completed_after_an_interruption_at_any_step(
    machine: Machine, is_update: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def replace(source: Path, target: Path) -> None:
        os.rename(source, target)
        machine.count_step()

    machine.root.mkdir()
    if is_update:
        machine.install()
    run_init(machine.directory, vip=VIP, hosts=declare_hosts(1, 2, 3, 4))
    monkeypatch.setattr(os, "replace", replace)
    saved = shutil.copytree(machine.root, machine.root.with_name("saved"))
    running = machine.running
    expected = read_tree(machine.directory / "hosts/n1/config")
    for step in itertools.count():
        shutil.rmtree(machine.root)
        shutil.copytree(saved, machine.root)
        machine.running, machine.steps_left = dict(running), step
        with suppress(InterruptedError):
            machine.install(restart=True)
            break
        assert machine.install(restart=True).warnings == []
        assert [machine.running[f"holdfast-{name}"] for name in ("agent", "proxy", "vip")] == [expected] * 3
    assert step > 20


def test_certificate_that_was_renewed_on_the_host_is_never_replaced_unseen(machine: Machine) -> None:
    machine.install()
    CertificateFile.read(machine.config / "proxy.crt").write(CertificateAuthority.load(machine.directory / "ca"))
    assert machine.install().changes == []
    run_init(machine.directory, vip=VIP)
    machine.assert_refused("proxy.crt exists and differs")
    for name in ("proxy.crt", "proxy.key"):
        shutil.copy(machine.config / name, machine.directory / "hosts/n1/config")
    run_init(machine.directory, vip=VIP)
    machine.install()
    assert VIP in CertificateFile.read(machine.config / "proxy.crt").addresses


def test_edit_in_the_directory_is_installed_after_init_has_seen_it(machine: Machine) -> None:
    machine.install()
    edit(machine.directory / "hosts/n1/config/proxy.toml", "# workers", "workers")
    machine.assert_refused("has changed since")
    run_init(machine.directory)
    assert machine.install().pending_restart == ["proxy"]


def test_outdated_diverged_and_foreign_directories_are_refused(machine: Machine, tmp_path: Path) -> None:
    copy = shutil.copytree(machine.directory, tmp_path / "copy")
    run_init(machine.directory, vip=VIP)
    machine.install()
    machine.directory = copy
    for days in (300, 400, 500):
        machine.assert_refused("is outdated")
        run_init(copy, certificates={"validity_days": days})
    machine.directory = run_init(tmp_path / "other").directory
    machine.assert_refused("from another directory")
    shutil.rmtree(machine.root / "var/lib/holdfast-install")
    machine.assert_refused("another cluster")


def test_backup_key_is_never_replaced(machine: Machine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(installer, "_has_user", lambda _: True)
    run_init(machine.directory, backup={"repository": str(tmp_path)})
    machine.install()
    for path in machine.directory.rglob("backup-key"):
        path.write_text("another\n")
    run_init(machine.directory, backup={"repository": str(tmp_path)})
    machine.assert_refused("backups may need it")


def test_certificate_from_a_machine_with_a_fast_clock_is_refused(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine.install()
    monkeypatch.setattr(pki, "_CLOCK_SKEW", timedelta(hours=-1))
    run_init(machine.directory, certificates={"validity_days": 400})
    machine.assert_refused("not yet valid")


def test_directory_must_learn_a_password_that_was_changed_on_the_host(machine: Machine) -> None:
    machine.install()
    (machine.config / "superuser").write_text("new\n")
    machine.assert_refused("would get the former value")
    for path in list(machine.directory.rglob("superuser")):
        path.unlink()
    shutil.copy(machine.config / "superuser", machine.directory / "secrets")
    run_init(machine.directory)
    assert machine.install().changes == []


def test_ca_is_not_removed_before_its_certificates(machine: Machine) -> None:
    machine.install()
    (machine.directory / "hosts/n1/config/ca.crt").write_text(CertificateAuthority.create("main").certificate_pem)
    run_init(machine.directory)
    machine.assert_refused("tls.crt would not be accepted")


def test_host_that_lacks_the_address_is_refused(machine: Machine, tmp_path: Path) -> None:
    machine.directory = run_init(tmp_path / "other", hosts={"n1": {"address": "203.0.113.78"}}).directory
    machine.assert_refused("does not have the address")


def test_virtual_address_is_withdrawn_only_while_it_is_not_served(machine: Machine) -> None:
    machine.install()
    run_init(machine.directory, vip="10.9.9.9")
    run_init(machine.directory, allow=("vip",))
    assert machine.install().pending_restart == []
    assert not (machine.root / "etc/holdfast-vip").exists()
    run_init(machine.directory, vip=VIP)
    machine.install(restart=True)
    run_init(machine.directory, allow=("vip",))
    machine.assert_refused(f"still serves the virtual address {VIP}")
    (machine.root / "etc/systemd/system/multi-user.target.wants/holdfast-vip.service").rmdir()
    assert machine.install().pending_restart == ["proxy"]


def test_added_files_are_usable_only_by_the_service_that_needs_them(machine: Machine) -> None:
    run_init(machine.directory, vip=VIP)
    source = machine.directory / "hosts/n1"
    expected = {"config/public.key": 0o640, "config/other.key": 0o600, "config/fence": 0o700, "vip/token": 0o640}
    for name in expected:
        (source / name).write_text("#!/bin/sh\n" if name == "config/fence" else "secret\n")
    settings = 'tls_key_file = "/etc/holdfast/public.key"\n# tls_key_file = "other.key"'
    edit(source / "config/proxy.toml", "# workers = 4", settings)
    machine.install()
    assert {name: next(machine.root.rglob(Path(name).name)).stat().st_mode & 0o777 for name in expected} == expected


def test_host_without_records_is_updated(machine: Machine) -> None:
    machine.install()
    (machine.root / "var/lib/holdfast/data/base").mkdir(parents=True)
    shutil.rmtree(machine.root / "var/lib/holdfast-install")
    remove_records(machine.directory)
    run_init(machine.directory, vip=VIP)
    assert machine.install().pending_restart == ["proxy", "vip"]


def test_foreign_data_used_port_and_second_creation_are_refused(machine: Machine) -> None:
    machine.assert_refused("has existed before", bootstrap=True)
    with socket.create_server(("127.78.0.1", 0)) as server:
        edit(machine.directory / "hosts/n1/config/agent.toml", "5432", str(server.getsockname()[1]))
        machine.assert_refused("is in use, but holdfast-agent needs it")
    for name in ("holdfast-etcd", "holdfast/data"):
        (machine.root / "var/lib" / name / "file").mkdir(parents=True)
        machine.assert_refused(f"{name} is not empty")


def test_links_of_postgres_do_not_lead_root_elsewhere(machine: Machine, tmp_path: Path) -> None:
    machine.install()
    victim = tmp_path / "victim"
    victim.mkdir()
    victim.chmod(0o755)
    (machine.root / "var/lib/holdfast/state").rmdir()
    for name in ("state", "data"):
        (machine.root / "var/lib/holdfast" / name).symlink_to(victim)
    (machine.config / "api-token").unlink()
    for name in (".tls.crt.new", "api-token"):
        (machine.config / name).symlink_to(victim / "file")
    run_init(machine.directory, certificates={"validity_days": 400})
    assert machine.install().changes
    assert (list(victim.iterdir()), victim.stat().st_mode & 0o777) == ([], 0o755)


def test_hook_is_executable_and_its_change_needs_no_restart(machine: Machine, tmp_path: Path) -> None:
    installed = machine.root / "etc/holdfast-vip/hook"
    for text in ("#!/bin/sh\n", "#!/bin/sh\ntrue\n"):
        (tmp_path / "move").write_text(text)
        run_init(machine.directory, vip=VIP, vip_hook="move")
        assert machine.install().pending_restart == []
        assert (installed.read_text(), installed.stat().st_mode & 0o777) == (text, 0o750)
    assert '\nhook = "/etc/holdfast-vip/hook"\n' in installed.with_name("vip.toml").read_text()


def test_hooks_are_added_and_removed_without_a_restart_of_postgresql(machine: Machine, tmp_path: Path) -> None:
    machine.install()
    plain = read_tree(machine.config)
    (tmp_path / "lvm").write_text("#!/bin/sh\n")
    growth = {"grow_volumes": {"/srv": {"ceiling_gib": 1}}, "grow_script": "lvm"}
    run_init(machine.directory, hooks={"snapshot": "btrfs", "firewall": True, **growth})
    assert "start holdfast-helper" in machine.install(restart=True).changes
    assert machine.restarts == ["agent"]
    script = machine.root / "etc/holdfast-helper/grow"
    assert (script.read_text(), script.stat().st_mode & 0o777) == ("#!/bin/sh\n", 0o700)
    run_init(machine.directory)
    assert "disable --now holdfast-helper" in machine.install().warnings[0]
    assert read_tree(machine.config) == plain


def test_edit_of_the_growth_script_is_kept(machine: Machine) -> None:
    hooks = {"grow_volumes": {"/srv": {"ceiling_gib": 1}}}
    run_init(machine.directory, hooks=hooks)
    edit(machine.directory / "hosts/n1/helper/grow", "    enlarge_device\n", "    enlarge-my-device\n")
    run_init(machine.directory, hooks=hooks)
    machine.install()
    assert "enlarge-my-device" in (machine.root / "etc/holdfast-helper/grow").read_text()


def test_correction_is_refused_by_a_host_with_data_and_can_be_taken_back(machine: Machine) -> None:
    shutil.rmtree(machine.directory)
    run_init(machine.directory, created=False)
    machine.install()
    (machine.root / "var/lib/holdfast-etcd/member").mkdir(parents=True)
    run_init(machine.directory, created=False, hosts=declare_hosts(1, 2, 4))
    machine.assert_refused("hosts: this host already has data")
    run_init(machine.directory, created=False)
    assert machine.install().pending_restart == []


def test_renewal_installs_only_certificates_and_starts_nothing(machine: Machine) -> None:
    machine.install()
    machine.running.clear()
    before = read_tree(machine.root)
    run_init(machine.directory, certificates={"validity_days": 0.01}, hosts=declare_hosts(1, 2, 3, 4))
    with closing(Installer(machine.directory / "hosts/n1", machine.root)) as run:
        run.renew()
    changed = {name for name, text in read_tree(machine.root).items() if before.get(name) != text}
    assert (changed, machine.running) == ({"etc/holdfast/tls.crt", "etc/holdfast/proxy.crt"}, {})
    assert f"replace {machine.config}/agent.toml" in machine.install().changes


def test_no_service_is_started_during_a_restore(machine: Machine) -> None:
    machine.install()
    (machine.root / "var/lib/holdfast-install/restores.json").write_text('[{"is_stopped": true}]')
    machine.assert_refused("a restore is unfinished")


def test_declared_directory_is_created_but_never_reached_through_a_link(machine: Machine) -> None:
    run_init(machine.directory, system={"directories": ["/srv/fast/ts"]})
    (machine.root / "srv").mkdir(parents=True)
    (machine.root / "srv/fast").symlink_to(machine.directory)
    machine.assert_refused("through a link")
    (machine.root / "srv/fast").unlink()
    machine.install()
    assert (machine.root / "srv/fast/ts").is_dir()
    assert machine.install().changes == []


def test_agent_that_has_not_created_the_cluster_gets_a_correction_at_once(machine: Machine) -> None:
    shutil.rmtree(machine.directory)
    run_init(machine.directory, created=False, initdb_options=["--locale=xx"])
    machine.install()
    run_init(machine.directory, created=False)
    assert machine.install().pending_restart == []
    assert "locale=xx" not in machine.running["holdfast-agent"]["agent.toml"]
