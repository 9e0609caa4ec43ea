"""The WAL before the divergence point, which is kept through pg_rewind."""

import errno
import os
import shutil
from unittest.mock import Mock

import pytest

from holdfast.core.model.lsn import Lsn, TimelineSwitch, WalPosition
from holdfast.postgres.layout import InstanceLayout
from holdfast.postgres.wal import common_segments
from tests.support.postgres.files import SEGMENT_BYTES as MB
from tests.support.postgres.files import build_control, name_segment, read_tree, write_tree

COMMON = [name_segment(1, 1), name_segment(2, 2), name_segment(2, 3), name_segment(2, 4)]


def save(layout: InstanceLayout, names: list[str]) -> list[str]:
    """Save for a divergence in segment 5 of timeline 2, which began in segment 2. The redo point is in segment 3."""
    write_tree(layout.wal_dir, {name: name for name in names})
    history = (TimelineSwitch(1, Lsn(2 * MB + 64)),)
    control = build_control(redo=Lsn(3 * MB + 64))
    return sorted(common_segments.save(layout, WalPosition(2, Lsn(5 * MB + 64)), history, control))


@pytest.mark.parametrize("others", [[], [name_segment(1, 2), name_segment(2, 5), name_segment(2, 6)]])
def test_only_complete_segments_of_the_common_history_are_saved(layout: InstanceLayout, others: list[str]) -> None:
    write_tree(layout.agent_dir, {"common-wal/left over": ""})
    assert save(layout, COMMON + others) == COMMON
    common_segments.discard(layout)
    assert not read_tree(layout.agent_dir)


@pytest.mark.parametrize(("free_bytes", "saved"), [(4 * MB - 127, COMMON[2:]), (4 * MB - 128, [])])
def test_without_links_the_segments_from_the_redo_point_are_copied_if_they_fit_twice(
    layout: InstanceLayout, free_bytes: int, saved: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "link", Mock(side_effect=OSError(errno.EXDEV, "injected")))
    monkeypatch.setattr(common_segments, "get_free_bytes", lambda path: free_bytes)
    assert save(layout, COMMON) == saved


def test_failed_copy_leaves_nothing(layout: InstanceLayout, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "link", Mock(side_effect=OSError(errno.EXDEV, "injected")))
    monkeypatch.setattr(shutil, "copystat", Mock(side_effect=OSError(errno.ENOSPC, "injected")))
    assert (save(layout, COMMON), read_tree(layout.agent_dir)) == ([], {})


@pytest.mark.parametrize(
    ("label", "restored"),
    [(f"START WAL LOCATION: 0/200028 (file {name_segment(1, 2)})", COMMON[1:3]), ("", COMMON[:3])],
)
def test_missing_segments_from_the_start_of_recovery_are_restored(
    layout: InstanceLayout, label: str, restored: list[str]
) -> None:
    saved = save(layout, COMMON)
    shutil.rmtree(layout.wal_dir)
    write_tree(layout.data_dir, {"backup_label": label, f"pg_wal/{COMMON[3]}": "from the source"})
    common_segments.restore(layout, saved)
    assert read_tree(layout.wal_dir) == {name: name for name in restored} | {COMMON[3]: "from the source"}
