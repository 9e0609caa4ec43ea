"""Rehearsal of a process's own start from its present configuration, secrets and certificates."""

from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from pydantic import BaseModel

from holdfast.api.rehearsal.scheduler import Rehearsal
from holdfast.core.config.settings import NodeSettings, ProxySettings, WitnessSettings
from holdfast.core.model.rehearsal import RehearsalKind
from holdfast.dcs.etcd_gateway import EtcdGateway
from holdfast.system.disk import DiskExecutor
from holdfast.system.security.file_cache import read_version
from holdfast.system.security.tls import verify_files


class ProcessStart[SettingsT: NodeSettings | WitnessSettings | ProxySettings]:
    """The start of ``holdfast run COMMAND``.

    ``load_files`` reads the files other than those of ``[tls]`` and ``[dcs]``. Both functions run in a thread, and
    raise `ConfigurationError`.
    """

    def __init__(
        self, command: str, read_settings: Callable[[], SettingsT], load_files: Callable[[SettingsT], None]
    ) -> None:
        self._read_settings = read_settings
        self._load_files = load_files
        self._verified: object = None
        disk = DiskExecutor()  # a stalled file system must not use up the shared threads
        self.rehearsal = Rehearsal(
            RehearsalKind.START,
            "",
            f"the {command} could not start again",
            f"Restore the file that the error names before you run `systemctl restart holdfast-{command}`.",
            lambda is_thorough: disk.call("settings", partial(self._check, is_thorough), None),
        )

    def _check(self, is_thorough: bool) -> None:
        settings = self._read_settings()
        inputs = settings, [read_version(path) for path in list_files(settings)]
        if inputs == self._verified and not is_thorough:
            return
        if settings.tls is not None:
            verify_files(settings.tls, None if isinstance(settings, ProxySettings) else settings.api.host)
        EtcdGateway(settings.dcs, settings.timeouts)  # reads its files, and connects only when it is used
        self._load_files(settings)
        self._verified = inputs


def list_files(section: BaseModel) -> Iterator[Path]:
    """List the files that the settings name."""
    for name, value in section:
        for item in value.values() if isinstance(value, dict) else [value]:
            if isinstance(item, Path) and name.endswith("_file"):
                yield item
            elif isinstance(item, BaseModel) and name != "timeouts":
                yield from list_files(item)
