"""Conversion of a server's configuration files to the layout that the agent manages, and back.

Each function leaves a valid configuration after every write, and can be repeated. All raise OSError.
"""

import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import tomlkit

from holdfast.features.adopt.rules import RECOVERY_TARGETS, REPLICATION_SETTINGS
from holdfast.features.adopt.types import ServerFacts
from holdfast.postgres.config import CONF_FILE, STRIPPED_SETTINGS, quote_setting
from holdfast.postgres.layout import PATRONI_FILES, InstanceLayout
from holdfast.postgres.overrides import format_redirection
from holdfast.system.account import OsUser
from holdfast.system.file_status import path_exists
from holdfast.system.files import make_directory, remove_durably, write_durably

CONFIG_FILES: Final = {"config_file": "postgresql.conf", "hba_file": "pg_hba.conf", "ident_file": "pg_ident.conf"}
LOCATION_SETTINGS: Final = ("data_directory", "hba_file", "ident_file", "external_pid_file")
DROPPED_SETTINGS: Final = ("promote_trigger_file", "stats_temp_directory")
"""A trigger file would promote a standby outside an election. The directory is created by Debian's start script."""
_OMITTED: Final = frozenset(
    {*CONFIG_FILES, *LOCATION_SETTINGS, *DROPPED_SETTINGS, *RECOVERY_TARGETS, *REPLICATION_SETTINGS}
)


def get_backup_dir(layout: InstanceLayout) -> Path:
    return layout.agent_dir / "before-adoption"


def get_external_files(facts: ServerFacts, layout: InstanceLayout) -> dict[str, Path]:
    """Return the configuration files that the server does not read from its data directory, by setting."""
    paths = {setting: Path(facts.get_value(setting)) for setting in CONFIG_FILES}
    return {
        s: path for s, path in paths.items() if path.parent.resolve() / path.name != layout.data_dir / CONFIG_FILES[s]
    }


def read_original(facts: ServerFacts, layout: InstanceLayout, setting: str) -> bytes:
    """Return the contents that one of `CONFIG_FILES` had before the first attempt; empty if it is missing."""
    paths = get_backup_dir(layout) / CONFIG_FILES[setting], Path(facts.get_value(setting))
    return next((path.read_bytes() for path in paths if path_exists(path)), b"")


def save_originals(facts: ServerFacts, layout: InstanceLayout, agent_file: Path) -> None:
    """Copy the files that adoption changes, unless an earlier attempt has done so, and keep the agent from starting."""
    layout.prepare()
    write_durably(layout.adoption_marker, b"", layout.owner)
    make_directory(get_backup_dir(layout), layout.owner)
    sources = {name: Path(facts.get_value(setting)) for setting, name in CONFIG_FILES.items()}
    sources |= {name: layout.data_dir / name for name in ("postgresql.auto.conf", *PATRONI_FILES)}
    for name, source in {**sources, "agent.toml": agent_file}.items():
        if path_exists(source) and not path_exists(target := get_backup_dir(layout) / name):
            write_durably(target, source.read_bytes(), layout.owner)


def update_agent_file(path: Path, values: Mapping[str, object]) -> None:
    """Set ``values`` in the section ``[postgres]``, keeping all comments. A table is merged with the existing one."""
    document = tomlkit.parse(path.read_text())
    postgres = document.setdefault("postgres", {})
    for name, value in values.items():
        if isinstance(value, dict):
            postgres.setdefault(name, tomlkit.inline_table()).update(value)
        else:
            postgres[name] = tomlkit.item(list(value)).multiline(True) if isinstance(value, tuple) else value
    _replace(path, tomlkit.dumps(document))


def is_same_certificate(first: Path, second: Path) -> bool:
    """Return whether two PEM files begin with the same certificate; False if one is unreadable."""
    try:
        found: list[bytes] = [
            re.findall(rb"BEGIN CERTIFICATE-+([^-]+)", path.read_bytes())[0] for path in (first, second)
        ]
    except OSError, IndexError:
        return False
    return found[0].split() == found[1].split()


def find_owner(path: Path) -> OsUser | None:
    """Return the owner of a file if this process is root, and must therefore assign the files that it creates."""
    status = path.stat()
    return OsUser("", status.st_uid, status.st_gid) if os.geteuid() == 0 else None


def format_settings(title: str, settings: Mapping[str, str]) -> str:
    return f"# {title}\n" + "".join(f"{name} = {quote_setting(value)}\n" for name, value in settings.items())


def install_configuration(facts: ServerFacts, layout: InstanceLayout, managed: str) -> None:
    """Put the whole configuration into the data directory. ``managed`` is the text of ``holdfast.conf``.

    Includes and command-line options are merged into one file, because a clone or a rewind copies only the data
    directory, and the agent starts the server without those options.
    """
    data_dir = layout.data_dir
    external = get_external_files(facts, layout)
    stripped = {name: value for name, value in facts.auto_settings.items() if name in STRIPPED_SETTINGS}  # for release
    settings = {
        n: v
        for n, v in (*facts.file_settings.items(), *stripped.items(), *facts.command_line.items())
        if n not in _OMITTED
    }
    text = format_settings(f"Merged by holdfast adopt. The original files are in {get_backup_dir(layout)}.", settings)
    write_durably(data_dir / CONF_FILE, managed, layout.owner)
    write_durably(data_dir / "postgresql.conf", f"{text}include '{CONF_FILE}'\n", layout.owner)
    for setting in ("hba_file", "ident_file"):
        if setting in external:
            write_durably(data_dir / CONFIG_FILES[setting], read_original(facts, layout, setting), layout.owner)
            _replace_with_link(external[setting], data_dir / CONFIG_FILES[setting])
    if "config_file" in external:  # only a restart could change these paths
        locations = {name: value for name in LOCATION_SETTINGS if (value := facts.get_value(name))}
        text = format_settings("Written by holdfast adopt. The settings are in the included file.", locations)
        _replace(external["config_file"], f"{text}{format_redirection(data_dir)}\n")


def find_automatic_start(facts: ServerFacts) -> Path | None:
    """Return the ``start.conf`` of a Debian cluster that starts at boot (pg_createcluster(1))."""
    path = Path(facts.get_value("config_file")).with_name("start.conf")
    return path if path_exists(path) and re.search(r"(?m)^\s*auto\b", path.read_text()) else None


def disable_automatic_start(path: Path) -> None:
    _replace(path, re.sub(r"(?m)^\s*auto\b", "manual", path.read_text()))


def remove_patroni_files(layout: InstanceLayout) -> None:
    for name in PATRONI_FILES:
        remove_durably(layout.data_dir / name)


def _replace(path: Path, text: str) -> None:
    """Rewrite a file, keeping its owner and permissions."""
    path = path.resolve()
    write_durably(path, text, find_owner(path), path.stat().st_mode & 0o777)


def _replace_with_link(path: Path, target: Path) -> None:
    link = path.with_name(f".{path.name}.link")
    link.unlink(missing_ok=True)
    link.symlink_to(target)
    link.replace(path)
