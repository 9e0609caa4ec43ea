"""The program of ``install.sh``, below a temporary root directory. tests/extended/hosts runs it under systemd."""

import itertools
import json
import os
import pwd
import re
import shutil
import socket
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from holdfast.features.deploy.provision import installer
from holdfast.features.deploy.provision.installer import Installer, InstallError, run_program
from holdfast.system.security import pki
from holdfast.system.security.pki import CertificateAuthority
from holdfast.system.security.renewal import CertificateFile
from tests.support.provision.cluster_file import declare_hosts, edit, read_tree, remove_records, run_init

VIP = "10.0.0.9"

type Script = Callable[..., tuple[int, str, str]]


class Machine:
    """The files of n1, and its services with the configuration that each has read."""

    def __init__(self, base: Path) -> None:
        self.root = base / "root"
        self.config = self.root / "etc/holdfast"
        self.directory = base / "cluster"
        self.running: dict[str, dict[str, str]] = {}
        self.restarts: list[str] = []
        self.steps_left = -1
        self.outputs: dict[str, str | InstallError] = {"id -u": "0"}
        """The results of the commands with these beginnings."""

    def count_step(self) -> None:
        self.steps_left -= 1
        if self.steps_left == -1:
            raise InterruptedError

    def run_program(self, *command: str, user: str | None = None) -> str:
        for start, output in self.outputs.items():
            if " ".join(command).startswith(start):
                if isinstance(output, InstallError):
                    raise output
                return output
        match command:
            case ("touch", path):
                assert (user, "holdfast-agent" in self.running) == ("postgres", False)
                Path(path).touch()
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


def test_hooks_are_added_and_removed_without_a_restart_of_postgresql(machine: Machine) -> None:
    machine.install()
    plain = read_tree(machine.config)
    run_init(machine.directory, hooks={"snapshot": "btrfs", "firewall": True})
    assert "start holdfast-helper" in machine.install(restart=True).changes
    assert machine.restarts == ["agent"]
    run_init(machine.directory)
    assert "disable --now holdfast-helper" in machine.install().warnings[0]
    assert read_tree(machine.config) == plain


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
    (machine.root / "var/lib/holdfast-install/restores.json").write_text(
        '[{"is_stopped": false}, {"is_stopped": true}]'
    )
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


@pytest.fixture
def run_script(
    machine: Machine, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> Iterator[Script]:
    """Return a function that runs ``install.sh``, and returns its exit status, output and errors."""

    def run(*options: str) -> tuple[int, str, str]:
        with closing(Installer(machine.directory / "hosts/n1", machine.root)) as opened:
            monkeypatch.setattr(installer, "Installer", lambda source: opened)
            monkeypatch.setattr(sys, "argv", ["install.sh", *options])
            return installer.main(), *capsys.readouterr()

    mask = os.umask(0o077)
    yield run
    os.umask(mask)


def test_check_lists_the_changes_that_the_script_then_makes(machine: Machine, run_script: Script) -> None:
    status, listed, _ = run_script("--check")
    assert (status, machine.root.exists(), machine.running) == (0, False, {})
    assert run_script() == (0, listed.replace("would ", ""), "")
    assert "start holdfast-etcd\n" in listed
    assert (machine.root / "var/lib/holdfast").stat().st_mode & 0o777 == 0o700
    assert (machine.root / "etc/systemd").stat().st_mode & 0o777 == 0o755
    assert run_script() == (0, "nothing to change\n", "")
    run_init(machine.directory, hosts=declare_hosts(1, 2, 3, 4))
    checked = json.loads(run_script("--check", "--json")[1])
    assert (checked["changed"], checked["pending_restart"]) == (True, ["agent"])
    assert json.loads(run_script("--json")[1]) == checked
    assert run_script()[1].startswith("pending restart: agent.")
    run_script("--restart")
    unchanged = {"changed": False, "changes": [], "warnings": [], "has_data": False, "pending_restart": []}
    assert (json.loads(run_script("--json")[1]), machine.restarts) == (unchanged, ["agent"])
    with pytest.raises(SystemExit):
        run_script("--check", "--certificates")


@pytest.mark.parametrize(
    ("options", "outputs", "missing", "status", "fact"),
    [
        ((), {"id -u": "1000"}, "", 2, "as root"),
        (("--certificates",), {}, "", 2, "not installed"),
        ((), {}, "holdfast", 2, "holdfast was not found"),
        ((), {}, "etcd", 2, "etcd was not found"),
        ((), {}, "nft", 2, "nftables"),
        ((), {"holdfast run vip --check": InstallError("no keepalived")}, "", 2, "no keepalived"),
        ((), {"systemctl start": InstallError("no start")}, "", 1, "no start"),
    ],
)
def test_exit_status_2_means_that_nothing_was_changed(
    machine: Machine,
    run_script: Script,
    options: tuple[str, ...],
    outputs: dict[str, str | InstallError],
    missing: str,
    status: int,
    fact: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    run_init(machine.directory, vip=VIP, hooks={"firewall": True})
    monkeypatch.setattr(installer, "find_program", lambda name: None if name == missing else f"/usr/bin/{name}")
    machine.outputs |= outputs
    result = run_script(*options)
    assert (result[:2], fact in result[2], machine.root.exists()) == ((status, ""), True, status == 1)


def test_etcd_without_the_security_fixes_of_its_series_is_reported(machine: Machine, run_script: Script) -> None:
    secure = json.loads((machine.directory / "hosts/n1/manifest.json").read_text())["secure_etcd_releases"]
    series, patch = re.findall(r"(\d+\.\d+)\.(\d+)", secure)[0]
    for version, is_reported in ((f"{series}.{int(patch) - 1}", True), (f"{series}.{patch}", False), ("9.0.0", False)):
        machine.outputs["etcd --version"] = f"etcd Version: {version}"
        status, _, errors = run_script()
        assert (status, f"etcd {version} " in errors, bool(errors)) == (0, is_reported, is_reported)


def test_cluster_is_requested_once_and_never_beside_data(machine: Machine) -> None:
    shutil.rmtree(machine.directory)
    run_init(machine.directory, created=False)
    request = machine.root / "var/lib/holdfast/state/bootstrap"
    (machine.root / "var/lib/holdfast/data/lost+found").mkdir(parents=True)
    machine.install()
    assert [path.stat().st_mode & 0o777 for path in machine.root.glob("var/lib/holdfast/data/**")] == [0o700] * 2
    assert not request.exists()
    assert machine.install(bootstrap=True).changes == ["create the cluster"]
    assert (request.exists(), "holdfast-agent" in machine.running) == (True, True)
    assert machine.install(bootstrap=True).changes == []
    request.unlink()
    (machine.root / "var/lib/holdfast/data/base").mkdir()
    machine.assert_refused("no cluster is created", bootstrap=True)
    assert machine.install().has_data


@pytest.mark.parametrize(
    ("uid", "mode", "facts", "outcome"),
    [
        (0, 0o755, "mounted", "claimed"),
        (0, 0o755, "", "mount the backup volume"),
        (0, 0o755, "user", "mount the backup volume"),
        (0, 0o755, "mounted, used", "mount the backup volume"),
        (0, 0o775, "mounted", "accepted"),
        (0, 0o757, "mounted, user, writable", "accepted"),
        (26, 0o700, "mounted", "accepted"),
        (26, 0o700, "mounted, user", "mount the backup volume"),
        (26, 0o700, "mounted, used, user", "user ID 26"),
        (26, 0o700, "mounted, used, user, writable", "accepted"),
    ],
)
def test_repository_is_claimed_only_if_it_is_a_new_volume(
    machine: Machine, tmp_path: Path, uid: int, mode: int, facts: str, outcome: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def read_status(path: Any, stat: Any = os.stat, **options: Any) -> Any:
        return SimpleNamespace(st_uid=uid, st_mode=0o40000 | mode) if path == str(repository) else stat(path, **options)

    repository = tmp_path / "backups"
    run_init(machine.directory, backup={"repository": str(repository)})
    machine.assert_refused("mount the backup volume")
    (repository / ("archive" if "used" in facts else "lost+found")).mkdir(parents=True)
    repository.chmod(mode)
    monkeypatch.setattr(os, "stat", read_status)
    monkeypatch.setattr(installer, "_is_mount_point", lambda _: "mounted" in facts)
    monkeypatch.setattr(installer, "_has_user", lambda _: "user" in facts)
    machine.outputs["test -w"] = "" if "writable" in facts else InstallError()
    if outcome in ("claimed", "accepted"):
        is_listed = any(str(repository) in change for change in machine.install().changes)
        assert (is_listed, repository.lstat().st_mode & 0o777) == (
            (True, 0o700) if outcome == "claimed" else (False, mode)
        )
    else:
        machine.assert_refused(outcome)


@pytest.mark.parametrize(
    ("addresses", "is_refused"),
    [(["127.0.1.1", "::1", "::ffff:127.0.0.1"], True), ([], True), (["127.0.1.1", "::10"], False)],
)
def test_name_must_resolve_to_an_address_for_other_hosts(
    machine: Machine, tmp_path: Path, addresses: list[str], is_refused: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def resolve(name: str, port: int | None, **options: object) -> list[Any]:
        if not addresses:
            raise socket.gaierror
        return [(0, 0, 0, "", (address, 0)) for address in addresses if port is None]

    machine.directory = run_init(tmp_path / "other", hosts={"n1": {"address": "db.example.com"}}).directory
    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    if is_refused:
        machine.assert_refused("db.example.com does not resolve")
    else:
        machine.install()


def test_adopted_host_starts_only_etcd_and_an_agent_restarts_only_as_a_member(machine: Machine) -> None:
    shutil.rmtree(machine.directory)
    run_init(machine.directory, adopt="/srv/data", vip=VIP)
    run = machine.install()
    assert (list(machine.running), run.has_data) == (["holdfast-etcd"], True)
    assert sorted(re.findall(r"holdfast-(\w+)", run.warnings[0])) == ["agent", "proxy", "vip"]
    machine.running |= {"holdfast-agent": {}, "holdfast-proxy": {}}
    assert machine.install().changes == ["enable holdfast-vip", "start holdfast-vip"]
    run_init(machine.directory, adopt="/srv/data", vip=VIP, hosts=declare_hosts(1, 2, 3, 4))
    machine.outputs["holdfast node restart"] = InstallError("no primary")
    with pytest.raises(InstallError, match="no primary"):
        machine.install(restart=True)
    command = f"holdfast node restart n1 --agent --config {machine.config}/holdfast.toml"
    check = f"{command} --if-member --dry-run --json"
    machine.outputs = {check: '{"steps": [{"node": "n1"}]}', **machine.outputs}
    with pytest.raises(InstallError, match="no primary"):
        machine.install(restart=True)
    machine.outputs[check] = '{"steps": []}'
    run = machine.install(restart=True)
    assert (run.pending_restart, len(run.warnings)) == (["agent"], 1)


def test_etcd_is_reported_until_the_operator_has_restarted_it(machine: Machine) -> None:
    machine.install()
    edit(machine.directory / "hosts/n1/config/etcd.env", "GOGC=40", "GOGC=50")
    run_init(machine.directory)
    for _ in range(2):
        (warning,) = machine.install(restart=True).warnings
        assert ("restart holdfast-etcd" in warning, machine.restarts) == (True, [])
    machine.outputs["systemctl show --property=MainPID --value holdfast-etcd"] = "2"
    assert machine.install().warnings == []


def test_damaged_source_is_refused(machine: Machine) -> None:
    config = machine.directory / "hosts/n1/config"
    shutil.copy(config / "proxy.key", config / "tls.key")
    machine.assert_refused("tls.crt does not match its key")
    (config / "keys").mkdir()
    shutil.copy(config / "proxy.key", config / "keys")
    machine.assert_refused("in a subdirectory")


def test_program_gets_no_variable_or_directory_of_the_caller(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SECRET", "secret")
    assert run_program("sh", "-c", 'echo "$SECRET$PWD $LANG"', user=pwd.getpwuid(os.geteuid()).pw_name) == "/ C.UTF-8\n"
    with pytest.raises(InstallError, match=r"failed: reason$"):
        run_program("sh", "-c", "echo other; echo reason >&2; exit 3")


def test_access_matches_only_the_same_owner_group_and_mode(tmp_path: Path) -> None:
    with (tmp_path / "file").open("w") as file:
        installer.Access(pwd.getpwuid(os.geteuid()).pw_name, "", 0o640).apply(file.fileno())
        status = os.fstat(file.fileno())
    others = [("", "", 0o640), ("", "", 0o600), ("no such user", "", 0o640), ("", "no such group", 0o640)]
    assert [installer.Access(*access).matches(status) for access in others] == [True, False, False, False]
