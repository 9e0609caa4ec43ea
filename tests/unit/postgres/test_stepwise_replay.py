"""The WAL that a stepwise replay gives to its server."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from holdfast.core.model.errors import PostgresError
from holdfast.core.model.lsn import Lsn
from holdfast.postgres.stepwise_replay import StepwiseReplay


@pytest.fixture
def replay(tmp_path: Path) -> StepwiseReplay:
    (tmp_path / "pg_wal").mkdir()
    return StepwiseReplay(Mock(data_dir=tmp_path, user=None), timeline=1, segment_bytes=8, redo_lsn=Lsn(18))


def test_segment_is_zeroed_beyond_the_limit_and_extended_in_place(replay: StepwiseReplay, tmp_path: Path) -> None:
    source = tmp_path / "source"
    source.write_bytes(b"abcdefgh")
    replay.provide(source, "segment", 19)
    with (tmp_path / "pg_wal/segment").open("rb", buffering=0) as opened:
        assert opened.read() == b"abc\0\0\0\0\0"
        replay.provide(source, "segment", 100)
        opened.seek(0)
        assert opened.read() == b"abcdefgh"
    assert replay.provided_lsn == 24


def test_short_source_is_an_error_and_provides_nothing(replay: StepwiseReplay, tmp_path: Path) -> None:
    source = tmp_path / "source"
    source.write_bytes(b"abc")
    with pytest.raises(PostgresError, match="too short"):
        replay.provide(source, "segment", 20)
    assert replay.provided_lsn == 16
    assert list((tmp_path / "pg_wal").iterdir()) == []
