"""The options that initdb receives, and the failures of a new cluster."""

import shutil
from unittest.mock import AsyncMock, Mock

import pytest

from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError, PostgresError
from holdfast.postgres import bootstrap
from holdfast.postgres.programs import ProgramResult
from tests.support.postgres.scripted import ScriptedServer


async def run_initdb(monkeypatch: pytest.MonkeyPatch, major: int, *options: str) -> list[str]:
    run = AsyncMock(return_value=Mock(status=0))
    monkeypatch.setattr(bootstrap, "run_executable", run)
    monkeypatch.setattr(bootstrap, "build_locale_variables", AsyncMock(return_value={}))
    settings = Mock(wal_segment_mib=16, initdb_options=options)
    await bootstrap._initdb(Mock(settings=settings, installation=Mock(major=major, get_program_path=str)))
    return list(run.call_args.args[0])


async def test_configured_options_follow_the_defaults_that_they_override(monkeypatch: pytest.MonkeyPatch) -> None:
    command = await run_initdb(monkeypatch, 17, "--encoding=LATIN1")
    assert {"--data-checksums", "--wal-segsize=16"} <= set(command)
    assert command[-1] == "--encoding=LATIN1"


async def test_checksums_are_disabled_as_the_version_requires(monkeypatch: pytest.MonkeyPatch) -> None:
    assert "checksums" not in " ".join(await run_initdb(monkeypatch, 17, "--no-data-checksums"))
    assert (await run_initdb(monkeypatch, 18, "--no-data-checksums"))[-1] == "--no-data-checksums"


@pytest.mark.parametrize(
    ("step", "result", "error"),
    [
        (0, ProgramResult(1, "", "invalid locale"), ConfigurationError),
        (0, ProgramResult(1, "", "No space left on device"), HostEnvironmentError),
        (0, OSError("injected"), HostEnvironmentError),
        (1, ProgramResult(1, "", "unknown"), PostgresError),
        (2, ProgramResult(1, "", "unknown"), PostgresError),
        (2, ProgramResult(0, "", "ERROR:  syntax error"), PostgresError),
    ],
)
async def test_failed_program_is_explained_and_leaves_no_data_directory(
    server: ScriptedServer,
    step: int,
    result: ProgramResult | OSError,
    error: type[Exception],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    layout = server.instance.layout
    shutil.rmtree(layout.data_dir)
    run = AsyncMock(side_effect=[*[ProgramResult(0, "", "")] * step, result])
    for name in ("run_executable", "run_program"):
        monkeypatch.setattr(bootstrap, name, run)
    monkeypatch.setattr(bootstrap, "build_locale_variables", AsyncMock(return_value={}))
    with pytest.raises(error, match=str(getattr(result, "stderr", result))) as raised:
        await server.initialize()
    assert (raised.type, run.await_count, layout.data_dir.exists()) == (error, step + 1, False)
