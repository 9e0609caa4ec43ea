"""A capture is uploaded before its node rejoins. A failed upload does not block the rejoin and is retried."""

import hashlib
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from holdfast.api.requests import send_request
from holdfast.features.incident.capture.operations import read_captures
from holdfast.features.incident.manifest import CaptureManifest
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.agent.object_storage import KEY, FakeStorage, storage
from tests.support.e2e.fixtures import children_named, connect, wait_for_events, wait_until_healthy
from tests.support.e2e.processes import reconfigured
from tests.support.e2e.scenarios import NEWEST, force_failover, frozen, make_asynchronous, policy_cluster, postmaster
from tests.support.installations import version_id

__all__ = ["policy_cluster"]
pytestmark = [
    pytest.mark.live,
    pytest.mark.parametrize("installation", NEWEST, indirect=True, ids=version_id, scope="module"),
]
SENT_TO = "s3://evidence/main"


@pytest.fixture
async def bucket(policy_cluster: LocalCluster, tmp_path: Path) -> AsyncIterator[FakeStorage]:
    """Object storage to which all agents upload during the test."""
    async with storage() as result:
        key_file = tmp_path / "key"
        key_file.write_text(f"{KEY.access_key_id} {KEY.secret.get_secret_value()}")
        capture = f'upload_url = "{SENT_TO}"\ns3_endpoint = "{result.endpoint}"\ns3_key_file = "{key_file}"\n'
        async with reconfigured(policy_cluster, f"[capture]\n{capture}\n[timeouts]\ncapture_upload_interval_ms = 500"):
            await wait_until_healthy(policy_cluster)
            yield result
            # so that the primary survives its agent's restart
            await send_request(policy_cluster, "/policy", {"durability": "strict"})
            await wait_until_healthy(policy_cluster)
        await wait_until_healthy(policy_cluster)


async def crash_and_capture(cluster: LocalCluster) -> CaptureManifest:
    """Kill a primary that has unreplicated WAL, wait until it rejoins, and return its capture."""
    before = await make_asynchronous(cluster)
    old = before.committed.leader.node
    async with await connect(cluster.superuser_dsn(old, "app")) as connection:
        senders = children_named(postmaster(cluster, old), "walsender")
        async with frozen(*senders):
            await connection.execute("SELECT pg_logical_emit_message(true, 'test', 'of its own')")
            after = await force_failover(cluster, before)
    await wait_until_healthy(cluster)
    captures, _ = await read_captures(cluster)
    (result,) = [c for c in captures if c.node == old and c.epoch == after.epoch]
    return result


async def kinds_of(cluster: LocalCluster, capture: CaptureManifest, last: str) -> list[str]:
    events = await wait_for_events(
        cluster, lambda events: any(e.kind == last and e.epoch == capture.epoch for e in events)
    )
    return [e.kind for e in events if e.source == capture.node and e.epoch >= capture.epoch - 1]


def assert_uploaded(bucket: FakeStorage, capture: CaptureManifest) -> None:
    prefix = f"/evidence/main/{Path(capture.directory).name}"
    for file in capture.files:
        assert hashlib.sha256(bucket.objects[f"{prefix}/files/{file.stored_name}"]).hexdigest() == file.sha256
    assert f"{prefix}/manifest.json" in bucket.objects


async def test_capture_is_uploaded_before_rewind(policy_cluster: LocalCluster, bucket: FakeStorage) -> None:
    capture = await crash_and_capture(policy_cluster)
    assert capture.sent_to == SENT_TO
    assert_uploaded(bucket, capture)
    kinds = await kinds_of(policy_cluster, capture, "node.rejoined")
    assert kinds.index("capture.done") < kinds.index("capture.sent") < kinds.index("rewind.started")


@pytest.mark.extended
async def test_failed_upload_is_retried_after_rejoin(policy_cluster: LocalCluster, bucket: FakeStorage) -> None:
    bucket.refuses_after = 3
    await send_request(policy_cluster, "/policy", {"capture_timeout_s": 10})
    capture = await crash_and_capture(policy_cluster)
    assert capture.sent_to is None
    kinds = await kinds_of(policy_cluster, capture, "node.rejoined")
    assert kinds.index("capture.upload_failed") < kinds.index("rewind.started")
    bucket.refuses_after = None
    await kinds_of(policy_cluster, capture, "capture.sent")
    assert_uploaded(bucket, capture)
