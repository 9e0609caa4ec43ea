"""Validation of a configuration by a trial start of the real postmaster.

The trial runs in a temporary directory with the node's configuration files and control file, but no data or WAL. The
postmaster checks the parameters, loads the preload libraries, the certificates and ``pg_hba.conf``, and launches the
startup process. That process waits on a named pipe in place of ``backup_label`` while the agent connects over TCP, and
fails when the pipe is closed. Its failure shows that everything before it was accepted.
"""

import asyncio
import contextlib
import os
import re
import shutil
import socket
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from holdfast.core.model.errors import BusyError, ConfigurationError, HostEnvironmentError
from holdfast.postgres.config import CONF_FILE, ConfigWriter, RuntimeConfig, quote_setting, read_settings
from holdfast.postgres.config_files import ConfigReader
from holdfast.postgres.connection_check import find_connection_failure
from holdfast.postgres.installation import Installation
from holdfast.postgres.instance import Instance
from holdfast.postgres.programs import ProgramResult, run_program
from holdfast.postgres.session import NotAcceptingError
from holdfast.system.cgroups import read_memory_budget
from holdfast.system.cpu_wait import list_process_tree
from holdfast.system.file_status import is_regular_file, path_exists
from holdfast.system.files import make_directory, write_atomically
from holdfast.system.tasks import cancel_and_wait
from holdfast.system.threads import run_in_thread
from holdfast.system.waiting import Wait

AUTO_CONF_FILE: Final = "postgresql.auto.conf"
_PREFIX: Final = "config-check-"
_DIRECTORIES: Final = ("base", "global", "pg_dynshmem", "pg_notify", "pg_stat_tmp", "pg_tblspc", "pg_wal")
_NOT_LINKED: Final = re.compile(r"postmaster\.|backup_|tablespace_map|current_logfiles|.*\.signal\Z")
_MESSAGE: Final = re.compile(r"^(LOG|WARNING|ERROR|FATAL|DETAIL|HINT|CONTEXT): +(.*)$", re.MULTILINE)
_ROUTINE: Final = re.compile(r"starting PostgreSQL|listening on|database system is shut|.* contains errors")
_HBA_LOCATION: Final = re.compile(r'line (\d+) of configuration file "[^"]*pg_hba\.conf"')
_HBA_OPTIONS: Final = re.compile(r"[^\s=]*=.*")
"""Options such as ``ldapbindpasswd``. They are not quoted, because errors become findings, which need no token."""
_FILE_LOCATION: Final = re.compile(r' in file "[^"]*" line \d+')
_PIPE: Final = "backup_label"
_POLL_S: Final = 0.02
_LOGIN_SETTINGS: Final = {
    "pre_auth_delay": "0",
    "post_auth_delay": "0",
    "db_user_namespace": "off|false|no|0",
    "unix_socket_permissions": "0[67][0-7][0-7]",
}
"""Patterns of the safe values of the settings that break logins in a way that the trial cannot show."""
_SLOTS_QUERY: Final = "SELECT count(*), count(*) FILTER (WHERE slot_type = 'logical') FROM pg_replication_slots"


class TrialTimeoutError(HostEnvironmentError, BusyError):
    """The trial start has not ended in time."""


async def check_configuration(instance: Instance, writer: ConfigWriter, installation: Installation) -> None:
    """Verify that ``installation`` would start with the files of ``writer``, and that Holdfast could connect to it.

    This requires a data directory. Raises `ConfigurationError` with PostgreSQL's message, `HostEnvironmentError` and
    `PostgresError`.
    """
    for name, value in (writer.cluster_config.parameters | writer.node_parameters).items():
        if name in _LOGIN_SETTINGS and not re.fullmatch(_LOGIN_SETTINGS[name], value.strip().lower()):
            raise ConfigurationError(f"{name} = {value!r} would keep Holdfast from logging in: use the default")
    if not instance.layout.is_complete():
        return
    try:
        directory = await run_in_thread(_create_directory, instance, writer)
        try:
            async with Wait(instance.timeouts.config_check_timeout_ms / 1000, lambda: list_process_tree(os.getpid())):
                await _check_capacity(instance, installation, directory)
                await _start_postmaster(instance, installation, directory, writer)
                if extra := await run_in_thread(_find_unchecked_values, directory, writer):
                    await run_in_thread(_append_settings, instance, directory / AUTO_CONF_FILE, extra)
                    await _start_postmaster(instance, installation, directory, writer)
        finally:
            await run_in_thread(_remove_directories, instance)
    except TimeoutError as error:
        raise TrialTimeoutError("could not check the configuration: the trial start timed out") from error
    except OSError as error:
        raise HostEnvironmentError(f"could not check the configuration: {error}") from error


def _create_directory(instance: Instance, writer: ConfigWriter) -> Path:
    data_dir = instance.layout.data_dir
    user = instance.user
    directory = Path(tempfile.mkdtemp(prefix=_PREFIX, dir=instance.layout.agent_dir)) / "data"
    directory.parent.chmod(0o711)
    make_directory(directory, user)
    for name in _DIRECTORIES:
        make_directory(directory / name, user)
    os.mkfifo(directory / _PIPE, 0o600)
    if user is not None:
        os.chown(directory / _PIPE, user.uid, user.gid)
    control = b""
    while control != (control := (data_dir / "global" / "pg_control").read_bytes()):
        pass  # a read can overlap the server's write
    contents: dict[str, bytes | str] = {
        "global/pg_control": control,
        "postgresql.conf": (data_dir / "postgresql.conf").read_bytes() + f"\ninclude '{CONF_FILE}'\n".encode(),
        AUTO_CONF_FILE: path.read_bytes() if path_exists(path := data_dir / AUTO_CONF_FILE) else b"",
        CONF_FILE: writer.render(RuntimeConfig()),
        "pg_hba.conf": writer.render_hba(),
    }
    for name, content in contents.items():
        write_atomically(directory / name, content, user)
    for path in data_dir.iterdir():  # included files and certificates
        if (
            path.name not in contents
            and not _NOT_LINKED.match(path.name)
            and (is_regular_file(path) or path.suffix == ".d")
        ):
            (directory / path.name).symlink_to(path)
    _link_referenced_entries(directory, data_dir, writer)
    return directory


def _link_referenced_entries(directory: Path, data_dir: Path, writer: ConfigWriter) -> None:
    """Make relative paths of includes and certificates valid, if they lead into a subdirectory or one level up."""
    referenced: list[Path] = []

    def record(path: Path) -> bool:
        referenced.append(path)
        return True

    parameters = writer.cluster_config.parameters | writer.node_parameters
    files = ConfigReader(data_dir, record).read(parameters, writer.render_hba().splitlines())
    referenced += [data_dir / value for name, value in files.effective.items() if name.startswith("ssl_")]
    needed = {entry for path in map(os.path.realpath, referenced) for entry in (Path(path), *Path(path).parents)}
    for source, target in ((data_dir, directory), (data_dir.parent, directory.parent)):
        for entry in source.glob("*"):
            if Path(os.path.realpath(entry)) in needed and not os.path.lexists(target / entry.name):
                (target / entry.name).symlink_to(entry)


def _remove_directories(instance: Instance) -> None:
    """Remove the trial directory, and any that a killed agent has left."""
    for path in instance.layout.agent_dir.glob(f"{_PREFIX}*"):
        shutil.rmtree(path, ignore_errors=True)


def _find_unchecked_values(directory: Path, writer: ConfigWriter) -> dict[str, str]:
    """Return settings that make a second trial cover overridden values, and libraries that only backends load."""
    effective = dict([*read_settings(directory / CONF_FILE), *read_settings(directory / AUTO_CONF_FILE)])
    extra = {name: value for name, value in writer.cluster_config.parameters.items() if effective[name] != value}
    values = effective | extra
    plugins = [name.strip() for name in values.get("local_preload_libraries", "").split(",") if name.strip()]
    libraries = [values.get("session_preload_libraries"), values.get("archive_library")]
    libraries += [name if "/" in name else f"$libdir/plugins/{name}" for name in plugins]
    if any(libraries):
        libraries.append(values.get("shared_preload_libraries"))
        extra["shared_preload_libraries"] = ",".join(filter(None, libraries))
    return extra


def _append_settings(instance: Instance, path: Path, settings: Mapping[str, str]) -> None:
    lines = "".join(f"\n{name} = {quote_setting(value)}" for name, value in settings.items())
    write_atomically(path, path.read_bytes() + f"{lines}\n".encode(), instance.user)


def _build_options(directory: Path) -> list[str]:
    """Return options that keep the trial away from the files, ports and logs of the real server."""
    settings = {
        "data_directory": directory,
        "hba_file": directory / "pg_hba.conf",
        "external_pid_file": directory / "external.pid",
        "unix_socket_directories": f"@holdfast-{directory.parent.name}",
        "logging_collector": "off",
        "log_line_prefix": "",
        "log_min_messages": "warning",
        "log_error_verbosity": "default",
        "fsync": "off",
    }
    return ["-D", str(directory), *(f"--{name}={value}" for name, value in settings.items())]


async def _check_capacity(instance: Instance, installation: Installation, directory: Path) -> None:
    """Check what depends on the host's memory and on the server's replication slots, which the trial lacks."""

    async def read(name: str) -> str:
        result = await run_program(installation, ["postgres", "-C", name, *_build_options(directory)], instance.user)
        if result.status != 0:
            raise ConfigurationError(_extract_error(result.stderr, "") or result.last_error)
        return result.stdout.strip()

    if installation.major >= 15:
        needed_mib = int(await read("shared_memory_size"))
    else:
        needed_mib = int(await read("shared_buffers")) // 128
    if needed_mib > (total_mib := read_memory_budget().total_bytes // 1024**2):
        raise ConfigurationError(
            f"PostgreSQL would need {needed_mib} MB of shared memory, but the host or cgroup has {total_mib} MB: "
            "lower shared_buffers or max_connections"
        )
    if needed_mib > (huge_mib := await run_in_thread(_read_huge_pages_mib)) and await read("huge_pages") == "on":
        raise ConfigurationError(
            f"huge_pages = on requires {needed_mib} MB of huge pages, but the host has {huge_mib:.0f} MB: "
            "raise vm.nr_hugepages, or set huge_pages = try"
        )
    slots = logical_slots = 0
    if instance.running and instance.has_accepted_connection:
        with contextlib.suppress(NotAcceptingError):  # a failing server must not block the change that repairs it
            ((slots, logical_slots),) = await instance.get_session("configuration").fetch(_SLOTS_QUERY)
    if slots and slots > int(await read("max_replication_slots")):
        raise ConfigurationError(f"{slots} replication slots exist: raise max_replication_slots, or drop slots")
    if logical_slots and await read("wal_level") != "logical":
        raise ConfigurationError("logical replication slots exist: keep wal_level = logical, or drop them")


def _read_huge_pages_mib() -> float:
    """Return the most that the kernel can provide, including the pages that the running server would release."""
    sizes = {name: int(size) for name, size in re.findall(r"(Huge\w+): +(\d+)", Path("/proc/meminfo").read_text())}
    surplus = 0
    with contextlib.suppress(FileNotFoundError):
        surplus = int(Path("/proc/sys/vm/nr_overcommit_hugepages").read_text())
    page_kib = sizes.get("Hugepagesize", 0)
    return (sizes.get("Hugetlb", sizes.get("HugePages_Total", 0) * page_kib) + surplus * page_kib) / 1024


async def _run_trial(
    instance: Instance, installation: Installation, directory: Path
) -> tuple[ProgramResult, str | None]:
    """Run the postmaster until it exits. Return its output, and the reason why Holdfast could not connect, if any."""
    host = instance.settings.local_address
    has_listened = asyncio.Event()
    family, kind, _, _, address = (await asyncio.get_running_loop().getaddrinfo(host, 0, type=socket.SOCK_STREAM))[0]

    def watch(line: str) -> None:
        if "listening on Unix" in line:  # the last socket that it opens
            has_listened.set()

    # Until it listens, a socket with SO_REUSEADDR reserves a port that the postmaster can still bind.
    with socket.socket(family, kind) as reservation, open(directory / _PIPE, "r+b", buffering=0) as pipe:  # noqa: ASYNC230
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(address)
        host, port = reservation.getsockname()[:2]
        command = ["postgres", *_build_options(directory), f"--listen_addresses={host}", f"--port={port}"]
        command += ["--shared_buffers=16MB", "--huge_pages=off"]
        trial = asyncio.create_task(run_program(installation, command, instance.user, on_line=watch))
        trial.add_done_callback(lambda _: has_listened.set())
        try:
            await has_listened.wait()
            failure = None
            if not trial.done():
                failure = await find_connection_failure(host, port, uses_tls=instance.settings.tls is not None)
            pipe.close()
            while not (await asyncio.wait([trial], timeout=_POLL_S))[0]:
                os.close(os.open(directory / _PIPE, os.O_RDWR))  # the startup process may have opened it only now
            return trial.result(), failure
        finally:
            if not trial.done():  # the startup process outlives a killed postmaster while it waits for the pipe
                (directory / _PIPE).unlink()
                pipe.close()
                await cancel_and_wait(trial)


async def _start_postmaster(
    instance: Instance, installation: Installation, directory: Path, writer: ConfigWriter
) -> None:
    result, failure = await _run_trial(instance, installation, directory)
    if "startup process" not in result.stderr:
        hba = await run_in_thread((directory / "pg_hba.conf").read_text)
        raise ConfigurationError(_extract_error(result.stderr, hba) or result.last_error)
    if failure is not None:
        raise ConfigurationError(f"PostgreSQL would start, but {failure}. Check the ssl_* parameters")
    # A library only warns about an invalid value of its own parameter, and then uses the default.
    names = [f'"{name}"' for name in (*writer.cluster_config.parameters, *writer.node_parameters) if "." in name]
    for level, text in _MESSAGE.findall(result.stderr):
        if level == "WARNING" and any(name in text.lower() for name in names):
            raise ConfigurationError(text)


def _extract_error(output: str, hba: str) -> str:
    """Return PostgreSQL's messages as one line, with the text of an HBA rule instead of its place in the trial file."""
    rules = hba.splitlines()
    parts = []
    for level, text in _MESSAGE.findall(re.sub(r"^\d{4}-.*? \[\d+\] ", "", output, flags=re.MULTILINE)):
        if (location := _HBA_LOCATION.match(text)) and int(location[1]) <= len(rules):
            rule = _HBA_OPTIONS.sub("...", rules[int(location[1]) - 1])
            parts.append(f'in HBA rule "{rule}"')
        elif not _ROUTINE.match(text) and not (parts and "pg_hba.conf" in text):
            parts.append(f"({text})" if level in ("DETAIL", "HINT") else _FILE_LOCATION.sub("", text))
    return " ".join(dict.fromkeys(parts))  # holdfast.conf may be included twice
