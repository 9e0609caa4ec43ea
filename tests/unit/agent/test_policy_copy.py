"""The agent's copy of the policy."""

from __future__ import annotations

import asyncio
import errno
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from holdfast.agent import policy_copy
from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.ha.dcs_rebuild import POLICY_COPY_FILE, POLICY_COPY_PATH, PolicyCopy
from holdfast.lab.drill.hosts.probes import wait_until
from holdfast.system.tasks import cancel_and_wait
from tests.support.agent.routes import NODE, serve_routes


async def test_policy_that_could_not_be_written_outlasts_the_loss_of_the_dcs(tmp_path: Path) -> None:
    path = tmp_path / POLICY_COPY_FILE
    path.write_bytes(PolicyCopy(4, 8, DEFAULT_POLICY.to_json().decode()).to_json())
    policy = DEFAULT_POLICY.with_changes({"backup_retention_days": 365})
    expected = PolicyCopy(4, 9, policy.to_json().decode()).to_json()
    agent = Mock(epoch=4, dcs_cache=Mock(policy_revision=9), is_policy_current=True, policy=policy)
    agent.settings.timeouts.policy_copy_interval_ms = 1
    copier = policy_copy.PolicyCopier(agent, Mock(state_dir=tmp_path, layout=Mock(owner=None)))
    full_disk = patch.object(policy_copy, "write_durably", side_effect=OSError(errno.ENOSPC, "full"))
    with full_disk, pytest.raises(OSError, match="full"):
        await copier.run()
    agent.configure_mock(is_policy_current=False, policy=DEFAULT_POLICY)
    async with serve_routes(tmp_path, policy_copy.build_route(copier, tmp_path)) as cluster:

        async def download() -> bytes:
            chunks = cluster.agent_client(NODE).download(POLICY_COPY_PATH, POLICY_COPY_FILE)
            return b"".join([chunk async for chunk in chunks])

        async def is_saved() -> bool:
            return copier.unsaved is None

        assert await download() == expected
        task = asyncio.create_task(copier.run())
        try:
            assert await wait_until(is_saved, 60, 0.01)
        finally:
            await cancel_and_wait(task)
        assert await download() == path.read_bytes() == expected
