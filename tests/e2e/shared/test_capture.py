"""A killed primary is captured before it rejoins, and the capture survives the rewind."""

import asyncio
import json
from pathlib import Path

import pytest

from holdfast.api.requests import send_request
from holdfast.core.model.capture import CaptureTrigger
from holdfast.features.incident.analysis import build_incidents
from holdfast.features.incident.capture.operations import read_captures
from holdfast.features.incident.capture.repository import FILES_DIR, verify_capture
from holdfast.features.incident.manifest import CaptureFileKind, CaptureState
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.cli.runner import holdfast
from tests.support.e2e.fixtures import (
    children_named,
    connect,
    current_leader,
    read_cluster_state,
    wait_for_events,
    wait_until_healthy,
)
from tests.support.e2e.scenarios import NEWEST, force_failover, frozen, make_asynchronous, policy_cluster, postmaster
from tests.support.installations import version_id

__all__ = ["policy_cluster"]
pytestmark = [
    pytest.mark.live,
    pytest.mark.parametrize("installation", NEWEST, indirect=True, ids=version_id, scope="module"),
]
MESSAGE = b"only in the divergent WAL"


async def test_killed_primary_is_captured_before_rewind(policy_cluster: LocalCluster, tmp_path: Path) -> None:
    before = await make_asynchronous(policy_cluster)
    old = before.committed.leader.node
    async with await connect(policy_cluster.superuser_dsn(old, "app")) as connection:
        senders = children_named(postmaster(policy_cluster, old), "walsender")
        assert senders
        async with frozen(*senders):
            await connection.execute("SELECT pg_logical_emit_message(true, 'test', %s)", (MESSAGE.decode(),))
            after = await force_failover(policy_cluster, before)  # otherwise it is reelected, having the most WAL
    assert after.committed.leader.node != old
    await wait_until_healthy(policy_cluster)
    captures, unreachable = await read_captures(policy_cluster)
    assert unreachable == []
    (capture,) = [c for c in captures if c.node == old and c.epoch == after.epoch]
    assert (capture.trigger, capture.state, capture.missing_items) == (CaptureTrigger.REWIND, CaptureState.COMPLETE, ())
    assert verify_capture(Path(capture.directory)) == (capture, [])
    divergent = [f for f in capture.files if f.kind is CaptureFileKind.DIVERGENT_WAL]
    assert any(MESSAGE in (Path(capture.directory) / FILES_DIR / f.stored_name).read_bytes() for f in divergent)
    snapshots = [f for f in capture.files if f.kind is CaptureFileKind.DIAGNOSTICS]
    reasons = [
        json.loads((Path(capture.directory) / FILES_DIR / f.stored_name).read_bytes())["reason"] for f in snapshots
    ]
    assert "the primary exited" in reasons
    events = await wait_for_events(
        policy_cluster, lambda events: any((e.kind, e.source) == ("rewind.started", old) for e in events)
    )
    kinds = [e.kind for e in events if e.source == old]
    assert kinds.index("capture.done") < kinds.index("rewind.started")
    assert any(capture.directory in line for line in build_incidents(events)[-1].evidence)
    arguments = ("--node", old, "--config", policy_cluster.layout.client_config, "--json")
    done = await asyncio.to_thread(holdfast, "incident", "capture", "verify", *arguments)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)["is_intact"] is True
    done = await asyncio.to_thread(
        holdfast, "incident", "capture", "download", "--output", tmp_path / "copy", *arguments
    )
    assert done.returncode == 0, done.stderr
    copy, problems = verify_capture(tmp_path / "copy")
    assert (copy.files, problems) == (capture.files, [])


@pytest.mark.extended
async def test_killed_primary_without_divergent_wal_is_captured_before_start(policy_cluster: LocalCluster) -> None:
    """The agent resumes after the failover, so the capture does not delay recovery."""
    old = await current_leader(policy_cluster)
    before = await read_cluster_state(policy_cluster)
    after = await force_failover(policy_cluster, before)
    assert after.committed.leader.node != old
    await wait_until_healthy(policy_cluster)
    captures, _ = await read_captures(policy_cluster)
    (capture,) = [c for c in captures if c.node == old and c.epoch == after.epoch]
    assert capture.trigger in (CaptureTrigger.START, CaptureTrigger.REWIND)
    assert capture.state is CaptureState.COMPLETE
    assert verify_capture(Path(capture.directory)) == (capture, [])


@pytest.mark.extended
async def test_zero_capture_timeout_disables_captures(policy_cluster: LocalCluster) -> None:
    await send_request(policy_cluster, "/policy", {"capture_timeout_s": 0})
    old = await current_leader(policy_cluster)
    before = await read_cluster_state(policy_cluster)
    after = await force_failover(policy_cluster, before)
    await wait_until_healthy(policy_cluster)
    captures, _ = await read_captures(policy_cluster)
    assert [c for c in captures if c.node == old and c.epoch == after.epoch] == []
