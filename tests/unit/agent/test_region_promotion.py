"""The wait for the other region's archive in a request to promote a region."""

from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from holdfast.agent.operator_requests import ClusterControl
from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.model.archive import ArchiveFallbackReport, FallbackState
from holdfast.core.model.errors import RefusalCode, RefusedError
from holdfast.features.backup.fallback import ArchiveFallback
from holdfast.ha.observation import Observation
from holdfast_lab.memory_dcs import MemoryDcs
from tests.support.ha.builders import N1, N2, N3, TIMEOUTS, at, peer, report
from tests.unit.agent.test_operator_requests import stale_control
from tests.unit.ha.test_region import DR, relay, with_region

PROMOTE = {"operation": "promote", "fencing": "by hand"}
CURRENT = ArchiveFallbackReport(FallbackState.EXHAUSTED, check_age_ms=0)
OUTDATED = replace(CURRENT, check_age_ms=60_000)


def create_control(observations: list[Observation], *checks: ArchiveFallbackReport | None) -> ClusterControl:
    """Return a control that sees the given observations and checks in turn."""
    control = stale_control(MemoryDcs("main"), "n1")
    control._last_observation = Mock(side_effect=observations)
    reports = [report(N1, streaming=False, goal_state="relay", archive_fallback=check) for check in checks]
    control._build_report = Mock(side_effect=reports)
    return control


async def test_promotion_uses_the_position_after_a_new_check() -> None:
    control = create_control([relay(), relay(), relay(0xC0)], OUTDATED, CURRENT)
    assert await control.change_region(PROMOTE) == (True, "n1 becomes the primary, with WAL to 0/C0 on timeline 1")


@pytest.mark.parametrize("dry_run", [False, True])
async def test_promotion_of_a_relay_without_a_repository_needs_skip_archive(dry_run: bool) -> None:
    agent = Mock(observation=relay(), settings=Mock(get=lambda kind: kind(), timeouts=TIMEOUTS))
    own = ArchiveFallback(agent, Mock(state_dir=Path("state"))).extend_report(report(N1))
    control = create_control([relay()] * 3, own.archive_fallback)
    ok, message = await control.change_region({**PROMOTE, "dry_run": dry_run})
    assert not ok
    assert "backup.peer_repository" in message
    assert (await control.change_region({**PROMOTE, "skip_archive": True}))[0]


async def test_promotion_is_refused_if_the_region_changes_during_the_wait() -> None:
    control = create_control([relay(), relay(), relay(cluster_state=with_region(DR, term=3))], OUTDATED, CURRENT)
    with pytest.raises(RefusedError, check=lambda error: error.code == RefusalCode.TRY_AGAIN):
        await control.change_region(PROMOTE)


@pytest.mark.parametrize(
    ("o", "check", "reason"),
    [
        (relay(), OUTDATED, "has not reached the end"),
        (relay(), ArchiveFallbackReport(FallbackState.UNAVAILABLE, error="no backups"), "no backups"),
        (
            replace(
                relay(peers={"n1": peer(N1, streaming=False, goal_state="relay", archive_fallback=CURRENT)}),
                node="n2",
                member=N2,
            ),
            None,
            "only the relay",
        ),
    ],
)
async def test_promotion_without_a_new_check_needs_skip_archive(
    o: Observation, check: ArchiveFallbackReport | None, reason: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("holdfast.agent.operator_requests.REGION_ARCHIVE_TIMEOUT_MS", 0)
    control = create_control([o] * 3, check)
    ok, message = await control.change_region(PROMOTE)
    assert not ok
    assert reason in message
    assert (await control.change_region({**PROMOTE, "skip_archive": True}))[0]


def unpromotable_relay(relay_lsn: int, follower_lsn: int) -> Observation:
    """Return the observation of a relay that is not promotable, and whose followers do not stream."""
    followers = {
        member.node: peer(member, position=at(1, follower_lsn), streaming=False, goal_state="follow_relay")
        for member in (N2, N3)
    }
    policy = DEFAULT_POLICY.with_changes({"nodes": {"n1": {"promotable": False}}})
    return relay(relay_lsn, peers=followers, policy=policy)


@pytest.mark.parametrize("skip_archive", [False, True])
async def test_promotion_waits_for_a_follower_that_reconnects_to_an_unpromotable_relay(skip_archive: bool) -> None:
    behind = unpromotable_relay(0xC0, 0x80)
    control = create_control([behind, behind, behind, unpromotable_relay(0xF0, 0xC0)], CURRENT, CURRENT)
    ok, message = await control.change_region({**PROMOTE, "skip_archive": skip_archive})
    assert (ok, message) == (True, "n3 becomes the primary, with WAL to 0/C0 on timeline 1")


async def test_promotion_is_refused_while_no_promotable_node_has_the_wal_of_the_relay(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("holdfast.agent.operator_requests.REGION_CANDIDATE_TIMEOUT_MS", 0)
    behind = unpromotable_relay(0xC0, 0x80)
    control = create_control([behind, replace(behind, policy=DEFAULT_POLICY)])
    ok, message = await control.change_region({**PROMOTE, "skip_archive": True})
    assert not ok
    assert "has WAL to 0/C0" in message
    assert (await control.change_region({**PROMOTE, "skip_archive": True}))[0]
