"""The quorum LSN while ``synchronous_standby_names`` changes."""

import pytest

from holdfast.postgres.config import BARRIER
from holdfast.postgres.quorum_lsn import build_progress

ONE, TWO = "ANY 1 (b_0000000b, c_0000000c)", "ANY 2 (b_0000000b, c_0000000c)"
STANDBYS = {"b_0000000b": 10, "c_0000000c": 20, "d_0000000d": 25}


@pytest.mark.parametrize(
    ("requested", "in_effect", "expected"),
    [
        (ONE, ONE, 20),
        (TWO, ONE, 10),
        (ONE, TWO, 10),
        ("", ONE, 20),
        (ONE, "", 20),
        (ONE, "*", 20),
        ("", "", 30),
        (BARRIER, BARRIER, 0),
        (BARRIER, "", 0),
        (ONE, BARRIER, 0),
        ("ANY 1 (c_000000ff)", "ANY 1 (c_000000ff)", 0),
    ],
)
def test_quorum_lsn_follows_the_stricter_setting(requested: str, in_effect: str, expected: int) -> None:
    progress = build_progress(requested, "0000000A0000000000000001", 30, STANDBYS, in_effect)
    assert (progress.epoch, progress.flush_lsn, progress.quorum_lsn) == (10, 30, expected)
