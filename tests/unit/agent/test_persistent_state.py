"""The promise on disk."""

from __future__ import annotations

from pathlib import Path

import pytest

from holdfast.agent.persistent_state import PERSISTENT_STATE_FORMAT, IdGenerator, PersistentState, PersistentStateFile
from holdfast.model.errors import ConfigurationError
from holdfast.system.disk import DiskExecutor

MINE = PersistentState("main", "id", 3, "0000000a")


def loaded(directory: Path, cluster: str = "main") -> PersistentStateFile:
    file = PersistentStateFile(directory, DiskExecutor(), 1000)
    file.load(cluster)
    return file


async def test_what_is_promised_is_there_after_a_restart(tmp_path: Path) -> None:
    assert loaded(tmp_path).current is None
    await loaded(tmp_path).save(MINE)
    file = loaded(tmp_path)
    assert file.current == MINE
    await file.advance_epoch(5)
    await file.set_incarnation("0000000b")
    assert loaded(tmp_path).current == PersistentState("main", "id", 5, "0000000b")


async def test_a_promise_is_never_lowered(tmp_path: Path) -> None:
    file = loaded(tmp_path)
    await file.save(MINE)
    await file.advance_epoch(2)
    assert loaded(tmp_path).current == MINE


async def test_how_new_the_register_was_is_there_after_a_restart_until_the_next_epoch(tmp_path: Path) -> None:
    file = loaded(tmp_path)
    await file.save(MINE)
    await file.advance_version((3, 7))
    await file.advance_version((3, 6))
    await file.advance_version((2, 9))
    assert loaded(tmp_path).current == PersistentState("main", "id", 3, "0000000a", generation=7)
    await file.advance_epoch(4)
    assert loaded(tmp_path).current == PersistentState("main", "id", 4, "0000000a", generation=0)


async def test_a_promise_of_another_cluster_is_refused(tmp_path: Path) -> None:
    await loaded(tmp_path).save(MINE)
    with pytest.raises(ConfigurationError, match=r"node\.state_dir.*belongs to cluster 'main'"):
        loaded(tmp_path, "other")


@pytest.mark.parametrize("text", ["", "{", "{}", '{"cluster": "main"}'])
async def test_a_damaged_promise_is_told_and_not_taken_for_none(tmp_path: Path, text: str) -> None:
    (tmp_path / "promise.json").write_text(text)
    with pytest.raises(ConfigurationError, match=r"node\.state_dir.*is damaged"):
        loaded(tmp_path)


async def test_a_promise_of_a_newer_version_is_refused(tmp_path: Path) -> None:
    await loaded(tmp_path).save(PersistentState("main", "id", 3, None, format=PERSISTENT_STATE_FORMAT + 1))
    with pytest.raises(ConfigurationError, match="newer version"):
        loaded(tmp_path)


async def test_incarnations_differ() -> None:
    names = IdGenerator()
    assert len({names.new_incarnation() for _ in range(1000)}) == 1000
