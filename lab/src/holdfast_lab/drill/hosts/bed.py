"""The test bed: hosts on a private network, with Holdfast, PostgreSQL, etcd and pgBackRest, all unconfigured."""

import compileall
import contextlib
import os
import shlex
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path

from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError
from holdfast.features.backup.engines.programs import FETCHED_DIR, find_program
from holdfast.postgres.installation import (
    ENVIRONMENT_VARIABLE,
    Installation,
    find_default_installation,
    find_installation,
)
from holdfast_lab.drill.hosts import namespaces
from holdfast_lab.drill.hosts.cleanup import claim_directory, list_cgroups, remove_leftovers
from holdfast_lab.drill.hosts.cpu_groups import build_entry_script, create_cpu_group
from holdfast_lab.drill.hosts.disk import (
    LAB_DIR,
    PACKAGE_DIR,
    copy_disk,
    create_disk,
    list_program_paths,
    write_drop_in,
)
from holdfast_lab.drill.hosts.host import SUBSTITUTE_COMMAND, BootOptions, Host, ServiceManager
from holdfast_lab.sandbox.etcd_installation import find_etcd

MANAGER_VARIABLE = "HOLDFAST_DRILL_SERVICE_MANAGER"


class Bed:
    """A set of hosts. Create it with `open_bed`."""

    def __init__(self, root: Path, region: int, bin_dirs: Sequence[Path]) -> None:
        self.root = root
        self.region = region
        self.hosts: dict[str, Host] = {}
        self.shared = root / "shared"
        """The directory /usr/local of all hosts."""
        self.manager = _choose_manager(root)
        self.postgresql = _find_postgresql(bin_dirs)
        self.etcd = find_etcd()
        bin_dir = self.postgresql.bin_dir
        self._service_environment = {ENVIRONMENT_VARIABLE: str(bin_dir)}
        path = f"/usr/local/sbin:/usr/local/bin:{bin_dir}:/usr/sbin:/usr/bin"
        programs = list_program_paths([bin_dir, *bin_dirs])
        environment = {**self._service_environment, "PATH": path}
        self._options = BootOptions(self.manager, root, self.shared, programs, environment)
        self._install_programs()

    def _install_programs(self) -> None:
        subprocess.run(["install", "-d", self.shared / "lib"], check=True)
        subprocess.run(["install", "-D", self.etcd.path, self.shared / "bin/etcd"], check=True)
        self._install_pgbackrest()
        # The hosts share this machine, but each would find all of its memory and its whole disk.
        share = f"export HOLDFAST__POSTGRES__MEMORY_BYTES={2**29} HOLDFAST__POSTGRES__WAL_VOLUME_BYTES={2**34}"
        self.install_script("holdfast", f'{share}\nexec {shlex.quote(sys.executable)} -P -m holdfast.cli "$@"')
        if self.manager is ServiceManager.SUBSTITUTE:
            self.install_script("systemctl", f'exec {shlex.join(SUBSTITUTE_COMMAND)} "$@"')
        if os.geteuid() != 0:
            # install.sh asks for root, whose capabilities this user has in its user namespace.
            self.install_script("id", 'if [ "$*" = -u ]; then echo 0; else exec /usr/bin/id "$@"; fi')
        # As pip does. The hosts cannot write bytecode, and would compile the modules at every start.
        compileall.compile_dir(PACKAGE_DIR, quiet=2)
        compileall.compile_dir(LAB_DIR, quiet=2)

    def _install_pgbackrest(self) -> None:
        program = find_program("pgbackrest", "pgbackrest")
        if program is None:
            return  # only backups need it, and they report its absence
        if Path(program).is_relative_to(FETCHED_DIR):  # a download needs the libraries beside it
            self.install_script("pgbackrest", f'exec {shlex.quote(program)} "$@"')
        else:
            subprocess.run(["install", program, self.shared / "bin/pgbackrest"], check=True)

    def wrap_in_cpu_group(self, name: str, command: Sequence[str]) -> list[str]:
        """Return the command line that runs ``command`` in a group with a host's share. See `enable_cpu_groups`."""
        assert self._options.cpu_group is not None
        return ["sh", "-ec", f'{build_entry_script(self._options.cpu_group / name)}\nexec "$@"', "sh", *command]

    def enable_cpu_groups(self) -> None:
        """Give each host that is created later an equal share of the CPUs, which its systemd divides by weight.

        Raises `HostEnvironmentError`.
        """
        if self.manager is not ServiceManager.SYSTEMD:
            raise HostEnvironmentError("CPU weights require systemd on the hosts: run as root, with systemd-container")
        self._options = replace(self._options, cpu_group=create_cpu_group(self.root))

    def delay_links(self, round_trip_ms: float) -> None:
        """Add to the round trip between the hosts that are created later, in which a frame passes four links."""
        self._options = replace(self._options, link_delay_ms=round_trip_ms / 4)

    def install_script(self, name: str, script: str) -> None:
        """Install a shell script in /usr/local/bin of all hosts."""
        path = self.shared / "bin" / name
        path.write_text(f"#!/bin/sh\n{script}\n")
        path.chmod(0o755)

    def create_host(self, name: str, address: str, *, has_services: bool = True, system: Path | None = None) -> Host:
        """Create a host with a new disk, without booting it. `NamespaceHost` describes the addresses.

        With `system`, the disk is a copy of that root directory, and has only /usr/local in common with other hosts.
        """
        options = self._options if has_services else replace(self._options, manager=ServiceManager.NONE)
        if system is not None:
            path = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin"
            options = replace(options, programs=(), environment={"PATH": path}, mounts_usr=False)
        host = Host(options, name, len(self.hosts) + 1, address, region=self.region)
        self.hosts[name] = host
        if system is None:
            create_disk(host.disk, options.programs, self._service_environment)
        else:
            copy_disk(host.disk, system)
        if options.cpu_group is not None:
            # With version 1 of control groups, this imitates the delegation that systemd performs with version 2.
            groups = " ".join(f"/sys/fs/cgroup/{controller}/system.slice/%n" for controller in ("cpu", "blkio"))
            write_drop_in(host.disk, "agent", "delegation", f"[Service]\nExecStartPre=-+chown -f postgres {groups}\n")
        return host

    def add_host(self, name: str, address: str, *, has_services: bool = True) -> Host:
        """Create and boot a host. Raises `HostEnvironmentError`."""
        host = self.create_host(name, address, has_services=has_services)
        host.power_on()
        return host

    def format_logs(self, lines: int) -> str:
        """Return the last `lines` lines of each host's log."""
        output = []
        for host in self.hosts.values():
            output += [f"--- {host.name}", *host.read_log().splitlines()[-lines:]]
        return "\n".join(output)

    def close(self) -> None:
        for host in self.hosts.values():
            host.close()


def _find_postgresql(bin_dirs: Sequence[Path]) -> Installation:
    if bin_dirs:
        return find_installation(bin_dirs[0])
    if os.environ.get(ENVIRONMENT_VARIABLE):
        return find_installation(None)
    return find_default_installation()  # a download in a private directory needs no copy, because the hosts mount it


def _choose_manager(root: Path) -> ServiceManager:
    if name := os.environ.get(MANAGER_VARIABLE):
        if name not in (ServiceManager.SYSTEMD, ServiceManager.SUBSTITUTE):
            raise ConfigurationError(f'invalid value "{name}" for {MANAGER_VARIABLE}: use systemd or substitute')
        return ServiceManager(name)
    if os.geteuid() != 0:
        return ServiceManager.SUBSTITUTE
    has_cgroups = any(os.access(cgroup.parent, os.W_OK) for cgroup in list_cgroups(root))
    if has_cgroups and shutil.which("systemd-nspawn"):
        return ServiceManager.SYSTEMD
    return ServiceManager.SUBSTITUTE


@contextlib.contextmanager
def open_bed(progress: Callable[[str], None], *, region: int = 0, bin_dirs: Sequence[Path] = ()) -> Iterator[Bed]:
    """Provide a test bed without hosts, and remove it afterwards. Raises `HostEnvironmentError`.

    The caller is on the hosts' network, so it must be in `namespaces.enter_namespace` or `namespaces.private_network`.
    `bin_dirs` are the installations of PostgreSQL on the hosts, of which the first replaces the default one.
    """
    remove_leftovers(progress)
    namespaces.create_network(region)
    try:
        with claim_directory() as root, contextlib.closing(Bed(root, region, bin_dirs)) as bed:
            yield bed
    finally:
        namespaces.remove_network(region)
