"""Checks that the services which ``holdfast init`` has installed would return after a reboot."""

import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Final

import psutil

from holdfast.api.rehearsal.scheduler import Rehearsal
from holdfast.core.config.settings import parse_client_settings
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.rehearsal import RehearsalKind
from holdfast.dcs.local_member import ENVIRONMENT_FILE, UNIT, LocalMember, find_process, read_environment_file
from holdfast.system import helper_client, systemd, virtual_address
from holdfast.system.disk import DiskExecutor

_SET_AT_START: Final = ("ETCD_INITIAL_CLUSTER", "ETCD_FORCE_NEW_CLUSTER")
"""Prefixes of the variables that `prepare_start` adds."""


class BootRehearsals:
    """The checks of ``holdfast run COMMAND``. There are none unless it runs in the unit of that name."""

    def __init__(self, command: str) -> None:
        self._unit = f"holdfast-{command}"
        self._is_installed = systemd.runs_in_unit(self._unit)
        self._disk = DiskExecutor()
        self._etcd: psutil.Process | None = None

    def plan(self, member_url: str | None = None) -> Iterator[Rehearsal]:
        """List the rehearsals. ``member_url`` is the client URL of this host's member of a managed etcd."""
        if not self._is_installed:
            return
        yield self._build(
            "a service would not start after a reboot",
            "Run `systemctl enable UNIT` on that host, after `systemctl unmask UNIT` if it is masked.",
            partial(self._check_units, has_member=member_url is not None),
        )
        if member_url is not None:
            yield self._build(
                "the etcd member might not start again",
                f"Restore the file. To apply an intended change, run `systemctl restart {UNIT}`, one host at a time.",
                partial(self._check_member, member_url),
            )

    def _build(self, message: str, hint: str, check: Callable[[], None]) -> Rehearsal:
        return Rehearsal(RehearsalKind.BOOT, "", message, hint, lambda _: self._disk.call(message, check, None))

    def _check_units(self, *, has_member: bool) -> None:
        units = [self._unit, UNIT] if has_member else [self._unit]
        if self._unit == "holdfast-proxy" and os.path.exists(virtual_address.RUNTIME_DIR):
            units.append("holdfast-vip")
        if self._unit == "holdfast-agent" and os.path.exists(helper_client.SOCKET_PATH.parent):
            units.append("holdfast-helper")
        if disabled := [unit for unit in units if not systemd.is_enabled(unit)]:
            raise ConfigurationError(f"disabled or masked: {', '.join(disabled)}")

    def _check_member(self, url: str) -> None:
        """Check the inputs of the unit. etcd has no trial start, so only the variables in use are known to work."""
        if self._etcd is None or not self._etcd.is_running():
            self._etcd = find_process(url)
        if self._etcd is None:
            return  # the member is reported as missing
        variables = read_environment_file()
        with suppress(psutil.Error):
            # An older file can differ because the unit has a drop-in.
            if ENVIRONMENT_FILE.stat().st_ctime > self._etcd.create_time():
                names = {name for name, _ in variables.items() ^ self._etcd.environ().items()}
                changed = sorted(n for n in names if n.startswith("ETCD_") and not n.startswith(_SET_AT_START))
                if changed:
                    raise ConfigurationError(f"{ENVIRONMENT_FILE} has changed since the start: {', '.join(changed)}")
        local = LocalMember.from_environment(variables)
        if not local.has_data:
            raise ConfigurationError(f"{local.data_dir} has no data")
        if shutil.which("etcd") is None:
            raise ConfigurationError("the program etcd is missing or not executable")
        path = ENVIRONMENT_FILE.with_name("holdfast.toml")
        parse_client_settings(path.read_text(), path)
