"""The policy after a rebuild of the cluster state."""

from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock, patch

import pytest

from holdfast.api.service import ServiceRoute, build_file_handler
from holdfast.cluster.dcs_rebuild import apply_rebuild, propose_rebuild
from holdfast.core.config.policy import DEFAULT_POLICY, MAX_BACKUP_RETENTION_DAYS, Policy
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import StoredStateError
from holdfast.ha.dcs_rebuild import POLICY_COPY_FILE, POLICY_COPY_PATH, PolicyCopy
from holdfast_lab.memory_dcs import MemoryDcs
from tests.support.agent.routes import NODE, serve_routes
from tests.unit.ha.test_dcs_rebuild import LEADING

POLICY = DEFAULT_POLICY.with_changes({"backup_retention_days": 365, "durability": "degrading"})
KEEP_ALL = {"backup_retention_days": MAX_BACKUP_RETENTION_DAYS}


async def rebuild(
    directory: Path, *ignored: str, route: str = POLICY_COPY_PATH, stored: Policy | None = None
) -> tuple[Policy, bool]:
    """Return the resulting policy, and whether the plan has named it as a risk."""
    async with serve_routes(
        directory, ServiceRoute("GET", route, build_file_handler(directory, POLICY_COPY_FILE))
    ) as cluster:
        cluster._dcs = MemoryDcs("main")
        cluster.topology = replace(cluster.topology, nodes=(NODE, *ignored), is_complete=True)
        if stored is not None:
            await cluster.dcs().put(DcsKeys("main").policy, stored.to_json())
        with patch.object(cluster, "fetch_known_reports", AsyncMock(return_value={NODE: LEADING})):
            proposal = await propose_rebuild(cluster, frozenset(ignored))
        await apply_rebuild(cluster, proposal)
        return await cluster.read_policy(), "policy may be lost" in str(proposal.recovery.risks)


@pytest.mark.parametrize("stored", [None, POLICY])
async def test_lack_of_any_copy_suspends_expiry(tmp_path: Path, stored: Policy | None) -> None:
    assert await rebuild(tmp_path, stored=stored) == ((stored or DEFAULT_POLICY).with_changes(KEEP_ALL), True)


@pytest.mark.parametrize("is_copy_newer", [False, True])
async def test_newer_of_the_copy_and_the_stored_policy_applies(tmp_path: Path, is_copy_newer: bool) -> None:
    copied, stored = (POLICY, DEFAULT_POLICY) if is_copy_newer else (DEFAULT_POLICY, POLICY)
    copy = PolicyCopy(4, 9 if is_copy_newer else 1, copied.to_json().decode())
    (tmp_path / POLICY_COPY_FILE).write_bytes(copy.to_json())
    assert await rebuild(tmp_path, stored=stored) == (POLICY, False)


@pytest.mark.parametrize("stored", [None, POLICY])
async def test_copy_that_cannot_be_opened_suspends_expiry(tmp_path: Path, stored: Policy | None) -> None:
    (tmp_path / POLICY_COPY_FILE).symlink_to(POLICY_COPY_FILE)
    assert await rebuild(tmp_path, stored=stored) == ((stored or DEFAULT_POLICY).with_changes(KEEP_ALL), True)


async def test_newest_copy_with_an_unknown_setting_is_refused(tmp_path: Path) -> None:
    policy = POLICY.to_json().decode().replace("{", '{"later_setting": 1, ', 1)
    (tmp_path / POLICY_COPY_FILE).write_bytes(PolicyCopy(4, 9, policy).to_json())
    with pytest.raises(StoredStateError, match="later_setting"):
        await rebuild(tmp_path)


async def test_damaged_copy_suspends_expiry(tmp_path: Path) -> None:
    (tmp_path / POLICY_COPY_FILE).touch()
    assert await rebuild(tmp_path) == (DEFAULT_POLICY.with_changes(KEEP_ALL), True)


@pytest.mark.parametrize("mismatch", [None, "incompatible versions"])
async def test_agent_without_the_route_suspends_expiry(tmp_path: Path, mismatch: str | None) -> None:
    with patch("holdfast.api.agent_client.describe_version_mismatch", return_value=mismatch):
        assert await rebuild(tmp_path, route="/other") == (DEFAULT_POLICY.with_changes(KEEP_ALL), True)


async def test_retention_is_restored_unless_an_ignored_node_may_have_a_newer_copy(tmp_path: Path) -> None:
    (tmp_path / POLICY_COPY_FILE).write_bytes(PolicyCopy(4, 9, POLICY.to_json().decode()).to_json())
    assert await rebuild(tmp_path) == (POLICY, False)
    assert await rebuild(tmp_path, "n2") == (POLICY.with_changes(KEEP_ALL), True)
