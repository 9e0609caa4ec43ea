"""The agent's copy of the policy."""

import asyncio
import errno
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from holdfast.agent import policy_copy
from holdfast.agent.dcs_cache import DcsCache
from holdfast.core.config.policy import DEFAULT_POLICY, Policy
from holdfast.core.model.cluster_state import EpochPhase
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.dcs.interface import DcsEntry
from holdfast.ha.dcs_rebuild import POLICY_COPY_FILE, POLICY_COPY_PATH, PolicyCopy
from holdfast.ha.observation import ClusterStateProblem
from holdfast.system.tasks import cancel_and_wait
from holdfast_lab.drill.hosts.probes import wait_until
from tests.support.agent.routes import NODE, serve_routes
from tests.support.ha.builders import make_state

STATE = make_state()
ASYNCHRONOUS = DEFAULT_POLICY.with_changes({"durability": "asynchronous"})
COPY = PolicyCopy(STATE.epoch, 9, DEFAULT_POLICY.to_json().decode(), STATE.cluster_id)


@pytest.mark.parametrize(
    ("copy", "revision", "policy", "is_outdated"),
    [
        pytest.param(COPY, 8, ASYNCHRONOUS, True, id="restored"),
        pytest.param(replace(COPY, policy=ASYNCHRONOUS.to_json().decode()), None, None, True, id="absent"),
        pytest.param(replace(COPY, policy="{"), 8, DEFAULT_POLICY, True, id="unreadable-and-newer"),
        pytest.param(replace(COPY, policy="{"), 9, DEFAULT_POLICY, False, id="unreadable-and-current"),
        pytest.param(COPY, 10, ASYNCHRONOUS, False, id="changed"),
        pytest.param(COPY, 8, DEFAULT_POLICY, False, id="same-values"),
        pytest.param(COPY, None, None, False, id="same-defaults"),
        pytest.param(replace(COPY, epoch=STATE.epoch - 1), 8, ASYNCHRONOUS, False, id="rebuilt"),
        pytest.param(replace(COPY, cluster_id="other"), 8, ASYNCHRONOUS, False, id="other-cluster"),
    ],
)
def test_restarted_agent_detects_a_lost_change_of_the_policy(
    tmp_path: Path, copy: PolicyCopy, revision: int | None, policy: Policy | None, is_outdated: bool
) -> None:
    (tmp_path / POLICY_COPY_FILE).write_bytes(copy.to_json())
    keys = DcsKeys("main")
    cache = DcsCache(Mock(), keys, lambda: None)
    policy_copy.PolicyCopier(Mock(dcs_cache=cache), Mock(state_dir=tmp_path)).load()
    cache.update_cluster_state(STATE, 1)
    if policy is not None and revision is not None:
        cache.update_policy(DcsEntry(keys.policy, policy.to_json(), revision))
    assert cache.policy_problem is (ClusterStateProblem.POLICY_OUTDATED if is_outdated else None)


@pytest.mark.parametrize("can_be_opened", [True, False])
def test_unreadable_copy_raises_an_alarm_until_the_next_epoch(tmp_path: Path, can_be_opened: bool) -> None:
    path = tmp_path / POLICY_COPY_FILE
    if can_be_opened:
        path.touch()
    else:
        path.symlink_to(POLICY_COPY_FILE)
    cache = DcsCache(Mock(), DcsKeys("main"), lambda: None)
    policy_copy.PolicyCopier(Mock(dcs_cache=cache, promised_epoch=STATE.epoch), Mock(state_dir=tmp_path)).load()
    cache.update_cluster_state(STATE, 1)
    before = cache.policy_problem
    cache.update_cluster_state(replace(STATE, epoch=STATE.epoch + 1, phase=EpochPhase.ELECTING), 2)
    assert (before, cache.policy_problem) == (ClusterStateProblem.POLICY_COPY_UNREADABLE, None)


def test_absent_copy_raises_no_alarm(tmp_path: Path) -> None:
    cache = DcsCache(Mock(), DcsKeys("main"), lambda: None)
    policy_copy.PolicyCopier(Mock(dcs_cache=cache, promised_epoch=STATE.epoch), Mock(state_dir=tmp_path)).load()
    cache.update_cluster_state(STATE, 1)
    assert cache.policy_problem is None


async def test_policy_that_could_not_be_written_outlasts_the_loss_of_the_dcs(tmp_path: Path) -> None:
    path = tmp_path / POLICY_COPY_FILE
    path.write_bytes(PolicyCopy(4, 8, DEFAULT_POLICY.to_json().decode()).to_json())
    policy = DEFAULT_POLICY.with_changes({"backup_retention_days": 365})
    expected = PolicyCopy(4, 9, policy.to_json().decode(), STATE.cluster_id).to_json()
    agent = Mock(epoch=4, dcs_cache=Mock(policy_revision=9, cluster_state=STATE), is_policy_current=True, policy=policy)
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
