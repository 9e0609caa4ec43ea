"""The check of a configuration, with a scripted trial start."""

import contextlib
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from holdfast.core.model.cluster_config import ClusterConfig
from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError
from holdfast.postgres import config_check
from holdfast.postgres.config import read_settings
from holdfast.postgres.config_check import check_configuration
from holdfast.postgres.programs import ProgramResult
from holdfast.postgres.session import NotAcceptingError
from tests.support.postgres.files import write_tree
from tests.support.postgres.scripted import Answer, ScriptedServer

STARTED = ProgramResult(1, "", "LOG:  startup process (PID 7) exited with exit code 1\n")


@pytest.fixture(autouse=True)
def trial(server: ScriptedServer, monkeypatch: pytest.MonkeyPatch) -> AsyncMock:
    """Return the trial start, on a host with 1000 MB of memory and 100 MB of huge pages."""

    def show(installation: object, arguments: list[str], user: None) -> ProgramResult:
        directory = Path(arguments[4])
        values = {"shared_memory_size": "100", "shared_buffers": "12800"} | dict(
            read_settings(directory / "holdfast.conf")
        )
        return ProgramResult(0, values.get(arguments[2], "try"), "")

    write_tree(server.instance.layout.data_dir, {"postgresql.conf": ""})
    monkeypatch.setattr(config_check, "run_program", AsyncMock(side_effect=show))
    monkeypatch.setattr(config_check, "read_memory_budget", lambda: Mock(total_bytes=1000 << 20))
    monkeypatch.setattr(config_check, "_read_huge_pages_mib", lambda: 100)
    monkeypatch.setattr(config_check, "_run_trial", mock := AsyncMock(return_value=(STARTED, None)))
    return mock


async def check(server: ScriptedServer, parameters: dict[str, str], major: int = 15, hba: tuple[str, ...] = ()) -> None:
    instance = server.instance
    writer = instance.configuration.preview(instance.settings, ClusterConfig(parameters, hba))
    try:
        await check_configuration(instance, writer, replace(instance.installation, version=(major, 0)))
    finally:
        assert not list(instance.layout.agent_dir.glob("config-check-*"))


@pytest.mark.parametrize(
    ("parameters", "major", "slots", "fact"),
    [
        ({"shared_memory_size": "1000"}, 15, [(20, 0)], None),
        ({"shared_memory_size": "1001"}, 15, [(0, 0)], "1001 MB.* 1000 MB"),
        ({"shared_buffers": "128127"}, 14, [(0, 0)], None),
        ({"shared_buffers": "128128"}, 14, [(0, 0)], "1001 MB"),
        ({"huge_pages": "on"}, 15, [(0, 0)], None),
        ({"huge_pages": "on", "shared_memory_size": "101"}, 15, [(0, 0)], "101 MB of huge pages"),
        ({}, 15, [(21, 0)], "max_replication_slots"),
        ({}, 15, [(1, 1)], "wal_level"),
        ({"wal_level": "logical"}, 15, [(1, 1)], None),
        ({"max_replication_slots": "0"}, 15, NotAcceptingError("", starting=False), None),
        ({"unix_socket_permissions": "0700", "db_user_namespace": " OFF"}, 15, [(0, 0)], None),
        ({"post_auth_delay": "1"}, 15, [(0, 0)], "post_auth_delay"),
    ],
)
async def test_configuration_must_fit_the_host_and_the_slots(
    server: ScriptedServer, parameters: dict[str, str], major: int, slots: Answer, fact: str | None
) -> None:
    server.instance.has_accepted_connection = True
    server.answers["pg_replication_slots"] = slots
    with pytest.raises(ConfigurationError, match=fact) if fact else contextlib.nullcontext():
        await check(server, parameters, major)


def refuse(*lines: str) -> tuple[ProgramResult, None]:
    return ProgramResult(1, "", "\n".join(lines)), None


@pytest.mark.parametrize(
    ("result", "error", "message"),
    [
        ((STARTED, "TLS fails"), ConfigurationError, "TLS fails"),
        ((replace(STARTED, stderr=f'WARNING:  bad "A.b"\n{STARTED.stderr}'), None), ConfigurationError, 'bad "A.b"'),
        ((replace(STARTED, stderr=f'WARNING:  "c.d"\nLOG:  "a.b"\n{STARTED.stderr}'), None), None, ""),
        (
            refuse("LOG:  listening on", *['2026-01-01 [7] LOG:  bad in file "x" line 3'] * 2, "HINT:  a hint"),
            ConfigurationError,
            r"^bad \(a hint\)$",
        ),
        (
            refuse("LOG:  bad", 'CONTEXT:  line 12 of configuration file "pg_hba.conf"', "FATAL:  not pg_hba.conf"),
            ConfigurationError,
            r'^bad in HBA rule "host ldap \.\.\."$',
        ),
        (refuse("exec failed"), ConfigurationError, "exec failed"),
        (TimeoutError(), HostEnvironmentError, "timed out"),
        (OSError("injected"), HostEnvironmentError, "injected"),
    ],
)
async def test_result_of_the_trial_is_explained_without_secrets(
    server: ScriptedServer, trial: AsyncMock, result: object, error: type[Exception] | None, message: str
) -> None:
    trial.side_effect = [result]
    with pytest.raises(error, match=message) if error else contextlib.nullcontext():
        await check(server, {"a.b": "1"}, hba=("host ldap ldapbindpasswd=secret other",))


@pytest.mark.parametrize(
    ("parameters", "auto_conf", "added"),
    [
        ({"work_mem": "1MB", "shared_preload_libraries": "s"}, "", None),
        ({"work_mem": "1MB"}, "work_mem = '2MB'", "work_mem = '1MB'"),
        (
            {"local_preload_libraries": "a, /b,", "shared_preload_libraries": "s"},
            "archive_library = 'c'",
            "shared_preload_libraries = 'c,$libdir/plugins/a,/b,s'",
        ),
    ],
)
async def test_second_trial_covers_overridden_values_and_the_libraries_of_backends(
    server: ScriptedServer, trial: AsyncMock, parameters: dict[str, str], auto_conf: str, added: str | None
) -> None:
    def run(instance: object, installation: object, directory: Path) -> tuple[ProgramResult, None]:
        files.append((directory / "postgresql.auto.conf").read_text().strip())
        return STARTED, None

    files: list[str] = []
    trial.side_effect = run
    write_tree(server.instance.layout.data_dir, {"postgresql.auto.conf": auto_conf})
    await check(server, parameters)
    assert files == [auto_conf, *([f"{auto_conf}\n{added}"] if added else [])]


async def test_trial_sees_the_files_that_the_configuration_needs_but_no_data(
    server: ScriptedServer, trial: AsyncMock
) -> None:
    def run(instance: object, installation: object, directory: Path) -> tuple[ProgramResult, None]:
        assert [name for name in (*needed, *others) if (directory / name).exists()] == needed
        return STARTED, None

    needed = ["server.crt", "conf.d/a", "tls/key", "../shared/more.conf"]
    others = ["postmaster.pid", "standby.signal", "pg_xact/0000", "base/1", "../unrelated/file"]
    write_tree(server.instance.layout.data_dir, dict.fromkeys(needed + others, ""))
    write_tree(server.instance.layout.data_dir, {"postgresql.conf": "include '../shared/more.conf'\nlog_x = 'pg_xact'"})
    trial.side_effect = run
    await check(server, {"ssl_key_file": "tls/key"})
    server.instance.layout.incomplete_marker.touch()
    await check(server, {})
    assert trial.await_count == 1
