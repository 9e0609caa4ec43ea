"""The quorum LSN while ``synchronous_standby_names`` changes."""

import asyncio

import pytest

from holdfast.postgres.config import BARRIER, RuntimeConfig
from holdfast.postgres.quorum_lsn import build_progress, wait_for_quorum
from tests.support.postgres.files import name_segment
from tests.support.postgres.scripted import Rows, ScriptedServer
from tests.support.simulated_time import in_simulated_time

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


@pytest.mark.parametrize(
    ("epoch", "confirmed", "expected", "waited_s"),
    [(1, 30, (1, 30, 30), 1), (1, 29, (1, 30, 29), 3), (2, 20, (2, 50, 20), 1)],
)
@in_simulated_time
async def test_wait_ends_when_the_quorum_has_the_first_flush_lsn_or_the_epoch_has_changed(
    server: ScriptedServer, epoch: int, confirmed: int, expected: tuple[int, int, int], waited_s: int
) -> None:
    def sample() -> Rows:
        timeline, flush_lsn, standby_lsn = (1, 30, 10) if now_s() < 1 else (epoch, 50, confirmed)
        return [(name_segment(timeline, 1), flush_lsn, {"b_0000000b": standby_lsn}, ONE)]

    now_s = asyncio.get_running_loop().time
    server.instance.runtime = RuntimeConfig(ONE)
    server.answers[""] = sample
    progress = await wait_for_quorum(server.instance, 3000)
    assert ((progress.epoch, progress.flush_lsn, progress.quorum_lsn), int(now_s())) == (expected, waited_s)
