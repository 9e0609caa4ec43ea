"""Major versions that are newer than the tested ones. The output of PostgreSQL 19 is modeled on its sources."""

from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from holdfast.agent.startup import create_server
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.lsn import Lsn
from holdfast.postgres import bootstrap
from holdfast.postgres.installation import PROGRAMS, Installation, inspect_bin_dir, require_tested_or_allowed
from holdfast.postgres.wal import control_file
from tests.support.untested_version import REFUSAL, UNTESTED, allow


def install(directory: Path, output: str) -> Installation:
    """Create programs that all print ``output``."""
    for program in PROGRAMS:
        (directory / program).write_text(f"#!/bin/sh\necho 'postgres (PostgreSQL) {output}'\n")
        (directory / program).chmod(0o755)
    installation = inspect_bin_dir(directory, "setting")
    assert isinstance(installation, Installation)
    return installation


@pytest.mark.parametrize("version", ["19devel", "19beta1", "19rc1", "19.0 (Debian 19.0-1)"])
def test_untested_version_needs_consent_to_exactly_that_version(version: str, tmp_path: Path) -> None:
    installation = install(tmp_path, version)
    require_tested_or_allowed(installation, allow(19))
    for other in (None, 18, 20):
        with pytest.raises(ConfigurationError, match=REFUSAL):
            require_tested_or_allowed(installation, allow(other))


def test_tested_version_needs_no_consent(tmp_path: Path) -> None:
    require_tested_or_allowed(install(tmp_path, "18.6"), allow(None))


async def test_cluster_is_not_created_without_consent() -> None:
    with pytest.raises(ConfigurationError, match=REFUSAL):
        await bootstrap.initialize(Mock(installation=UNTESTED, settings=allow(None)))


def test_agent_starts_without_consent(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("holdfast.agent.startup.find_installation", Mock(return_value=UNTESTED))
    monkeypatch.setattr("holdfast.agent.startup.Server", Mock(return_value=Mock(instance=Mock(user=None))))
    log = Mock()
    monkeypatch.setattr("holdfast.agent.startup.log", log)
    postgres = Mock(data_dir=tmp_path / "data", socket_dir=tmp_path, allow_untested_version=None)
    create_server(Mock(node=Mock(state_dir=tmp_path), postgres=postgres))
    assert log.warning.call_args.args == ("postgres.untested_version",)


async def test_control_file_with_padded_positions_is_read(monkeypatch: pytest.MonkeyPatch) -> None:
    fields = {
        "Database cluster state": "in production",
        "Latest checkpoint location": "0/01000080",
        "Latest checkpoint's REDO location": "0/01000028",
        "Latest checkpoint's TimeLineID": "2",
        "Latest checkpoint's data_checksum_version": "0",
        "Minimum recovery ending location": "0/00000000",
        "Min recovery ending loc's timeline": "0",
        "wal_log_hints setting": "off",
        "Bytes per WAL segment": "4194304",
        "Data page checksum version": "1",
    }
    output = "".join(f"{label + ':':38}{value}\n" for label, value in fields.items())
    monkeypatch.setattr(control_file, "run_program", AsyncMock(return_value=Mock(stdout=output)))
    control = await control_file.read_control(UNTESTED, Path("/absent"), None)
    assert (control.checkpoint, control.min_recovery_lsn, control.logs_hint_bits) == (Lsn(0x1000080), 0, True)
