"""The agent's persistent state file."""

from pathlib import Path

import pytest

from holdfast.agent.persistent_state import PERSISTENT_STATE_FORMAT, IdGenerator, PersistentState, PersistentStateFile
from holdfast.core.model.errors import ConfigurationError
from holdfast.system.disk import DiskExecutor

STATE = PersistentState("main", "id", 3, "0000000a")


def loaded(directory: Path, cluster: str = "main") -> PersistentStateFile:
    file = PersistentStateFile(directory, DiskExecutor(), 1000)
    file.load(cluster)
    return file


async def test_state_survives_restart(tmp_path: Path) -> None:
    assert loaded(tmp_path).current is None
    await loaded(tmp_path).save(STATE)
    file = loaded(tmp_path)
    assert file.current == STATE
    await file.advance_epoch(5)
    await file.set_incarnation("0000000b")
    assert loaded(tmp_path).current == PersistentState("main", "id", 5, "0000000b")


async def test_promised_epoch_never_decreases(tmp_path: Path) -> None:
    file = loaded(tmp_path)
    await file.save(STATE)
    await file.advance_epoch(2)
    assert loaded(tmp_path).current == STATE


async def test_generation_is_persisted_and_reset_by_next_epoch(tmp_path: Path) -> None:
    file = loaded(tmp_path)
    await file.save(STATE)
    await file.advance_version((3, 7))
    await file.advance_version((3, 6))
    await file.advance_version((2, 9))
    assert loaded(tmp_path).current == PersistentState("main", "id", 3, "0000000a", generation=7)
    await file.advance_epoch(4)
    assert loaded(tmp_path).current == PersistentState("main", "id", 4, "0000000a", generation=0)


async def test_state_of_another_cluster_is_rejected(tmp_path: Path) -> None:
    await loaded(tmp_path).save(STATE)
    with pytest.raises(ConfigurationError, match=r"node\.state_dir.*belongs to cluster 'main'"):
        loaded(tmp_path, "other")


@pytest.mark.parametrize("text", ["", "{", "{}", '{"cluster": "main"}'])
async def test_damaged_state_file_is_an_error(tmp_path: Path, text: str) -> None:
    (tmp_path / "promise.json").write_text(text)
    with pytest.raises(ConfigurationError, match=r"node\.state_dir.*is damaged"):
        loaded(tmp_path)


async def test_state_in_newer_format_is_rejected(tmp_path: Path) -> None:
    await loaded(tmp_path).save(PersistentState("main", "id", 3, None, format=PERSISTENT_STATE_FORMAT + 1))
    with pytest.raises(ConfigurationError, match="Use the version that wrote it"):
        loaded(tmp_path)


async def test_generated_incarnations_are_unique() -> None:
    names = IdGenerator()
    assert len({names.new_incarnation() for _ in range(1000)}) == 1000
