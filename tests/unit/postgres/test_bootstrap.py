"""The options that initdb receives."""

from unittest.mock import AsyncMock, Mock

import pytest

from holdfast.postgres import bootstrap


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
