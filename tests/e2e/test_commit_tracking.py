"""Guarded commits on a real cluster: every client whose commit lost its primary is told what became of it."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import pytest

from holdfast.api.requests import send_request
from holdfast.drill.checks.commit_outcomes import CommitOutcomeChecker, ReportedOutcome
from holdfast.model.cluster_state import EpochPhase
from holdfast.sandbox.cluster import LocalCluster
from tests.e2e.test_policy import NEWEST, ordered, until
from tests.support.e2e.fixtures import the_leader, the_register, until_whole
from tests.support.installations import version_id

__all__ = ["ordered"]
pytestmark = [
    pytest.mark.live,
    pytest.mark.parametrize("installation", NEWEST, indirect=True, ids=version_id, scope="module"),
]
CRASHES = 2


async def guard_of(cluster: LocalCluster) -> dict[str, Any]:
    async with cluster.http().get(f"{cluster.proxy_url}/status") as answer:
        found: dict[str, Any] = json.loads(await answer.read())["commit_tracking"]
        return found


async def guarded(cluster: LocalCluster) -> None:
    await send_request(cluster, "/policy", {"commit_tracking": True, "capture_timeout_s": 0})
    async with asyncio.timeout(30):
        while not (await guard_of(cluster))["enabled"]:  # noqa: ASYNC110 - the proxy is asked, it does not call
            await asyncio.sleep(0.05)


async def test_every_client_is_told_the_truth_about_its_commit(ordered: LocalCluster) -> None:
    await guarded(ordered)
    truths = CommitOutcomeChecker(ordered.write_dsn, 8)
    await truths.start()
    for _ in range(CRASHES):
        before, rows = await the_register(ordered), len(truths.outcomes)
        async with asyncio.timeout(60):
            while len(truths.outcomes) < rows + 80:  # noqa: ASYNC110 - under load
                await asyncio.sleep(0.02)
        await ordered.kill_postgres(await the_leader(ordered))
        await until(ordered, lambda r, e=before.epoch: r.phase is EpochPhase.SERVING and r.epoch > e)  # type: ignore[misc]
        await until_whole(ordered)
    await truths.stop()
    verdict = await truths.check()
    found = await guard_of(ordered)
    print(verdict.outcomes, verdict.by_mode, found)
    assert not verdict.mismatches
    assert verdict.unknown == 0, verdict.by_mode
    assert verdict.outcomes[ReportedOutcome.COMMITTED] > 100
    assert found["commits"] + found["resolved_committed"] >= verdict.outcomes[ReportedOutcome.COMMITTED]
    assert found["resolved_committed"] + found["resolved_aborted"] >= 1
