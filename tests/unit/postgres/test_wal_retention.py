"""The LSN from which a primary retains WAL for its own rewind."""

from holdfast.core.model.lsn import Lsn
from holdfast.postgres.wal.retention import CheckpointTracker


def update_retention(checkpoints: CheckpointTracker, checkpoint: int, common: int | None) -> int | None:
    """Report a checkpoint whose redo LSN is five bytes before its record."""
    return checkpoints.update_retention_lsn(
        Lsn(checkpoint), Lsn(checkpoint - 5), None if common is None else Lsn(common)
    )


def test_retention_starts_at_last_checkpoint_replicated_to_all() -> None:
    checkpoints = CheckpointTracker()
    assert update_retention(checkpoints, 100, None) is None
    assert update_retention(checkpoints, 100, 100) is None, (
        "the checkpoint record starts at this LSN and is not replicated yet"
    )
    assert update_retention(checkpoints, 100, 101) == 95
    assert update_retention(checkpoints, 200, 150) == 95
    assert update_retention(checkpoints, 300, 150) == 95
    assert update_retention(checkpoints, 400, 350) == 295
    assert update_retention(checkpoints, 400, 1000) == 395


def test_checkpoint_that_starts_at_the_position_of_a_standby_is_not_replicated() -> None:
    checkpoints = CheckpointTracker()
    assert [update_retention(checkpoints, checkpoint, 200) for checkpoint in (100, 200, 100)] == [95] * 3
