"""A primary that is killed is captured before it is taken back, and the evidence outlives what destroys it."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import pytest

from holdfast.api.requests import send_request
from holdfast.forensics.capture.operations import read_captures
from holdfast.forensics.capture.repository import FILES_DIR, verify_capture
from holdfast.incident.analysis import build_incidents
from holdfast.model.capture import CaptureFileKind, CaptureState, CaptureTrigger
from holdfast.sandbox.cluster import LocalCluster
from tests.e2e.test_policy import NEWEST, asynchronous, frozen, killed_for_good, ordered, postmaster
from tests.support.cli.runner import holdfast
from tests.support.e2e.fixtures import children_named, connect, noted_by_all, the_leader, the_register, until_whole
from tests.support.installations import version_id

__all__ = ["ordered"]
pytestmark = [
    pytest.mark.live,
    pytest.mark.parametrize("installation", NEWEST, indirect=True, ids=version_id, scope="module"),
]
TOLD = b"words that only the lost log has"


async def test_a_killed_primary_is_captured_before_it_is_rewound(ordered: LocalCluster) -> None:
    before = await asynchronous(ordered)
    old = before.committed.leader.node
    async with await connect(ordered.superuser_dsn(old, "app")) as connection:
        senders = children_named(postmaster(ordered, old), "walsender")
        assert senders
        async with frozen(*senders):
            await connection.execute("SELECT pg_logical_emit_message(true, 'test', %s)", (TOLD.decode(),))
            after = await killed_for_good(ordered, before)  # else it leads again: its log is the longest
    assert after.committed.leader.node != old
    await until_whole(ordered)
    captures, silent = await read_captures(ordered)
    assert silent == []
    (taken,) = [c for c in captures if c.node == old and c.epoch == after.epoch]
    assert (taken.trigger, taken.state, taken.missing_items) == (CaptureTrigger.REWIND, CaptureState.COMPLETE, ())
    assert verify_capture(Path(taken.directory)) == (taken, [])
    divergent = [f for f in taken.files if f.kind is CaptureFileKind.DIVERGENT_WAL]
    assert any(TOLD in (Path(taken.directory) / FILES_DIR / f.stored_name).read_bytes() for f in divergent)
    moments = [f for f in taken.files if f.kind is CaptureFileKind.DIAGNOSTICS]
    whys = [json.loads((Path(taken.directory) / FILES_DIR / f.stored_name).read_bytes())["reason"] for f in moments]
    assert "the primary exited" in whys
    events = await noted_by_all(
        ordered, lambda events: any((e.kind, e.source) == ("rewind.started", old) for e in events)
    )
    kinds = [e.kind for e in events if e.source == old]
    assert kinds.index("capture.done") < kinds.index("rewind.started")
    assert any(taken.directory in words for words in build_incidents(events)[-1].evidence)
    words = ("capture", "verify", "--node", old, "--dir", ordered.layout.root, "--json")
    done = await asyncio.to_thread(holdfast, *words)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)["is_intact"] is True


async def test_a_killed_primary_without_log_of_its_own_is_captured_before_it_starts(ordered: LocalCluster) -> None:
    """Its agent comes back when another serves already: nobody waits for this start."""
    old = await the_leader(ordered)
    before = await the_register(ordered)
    after = await killed_for_good(ordered, before)
    assert after.committed.leader.node != old
    await until_whole(ordered)
    captures, _ = await read_captures(ordered)
    (taken,) = [c for c in captures if c.node == old and c.epoch == after.epoch]
    assert taken.trigger in (CaptureTrigger.START, CaptureTrigger.REWIND)
    assert taken.state is CaptureState.COMPLETE
    assert verify_capture(Path(taken.directory)) == (taken, [])


async def test_the_policy_turns_captures_off(ordered: LocalCluster) -> None:
    await send_request(ordered, "/policy", {"capture_timeout_s": 0})
    old = await the_leader(ordered)
    before = await the_register(ordered)
    after = await killed_for_good(ordered, before)
    await until_whole(ordered)
    captures, _ = await read_captures(ordered)
    assert [c for c in captures if c.node == old and c.epoch == after.epoch] == []
