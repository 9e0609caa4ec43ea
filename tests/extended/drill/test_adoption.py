"""The adoption drills, which hold the scenario and its checks."""

from __future__ import annotations

import pytest

from holdfast.drill.adoption.scenario import ADOPTION_DRILLS, run_adoption_drill


@pytest.mark.live
@pytest.mark.parametrize("name", ADOPTION_DRILLS)
async def test_adoption_failover_and_release_lose_no_write(name: str) -> None:
    result = await run_adoption_drill(ADOPTION_DRILLS[name], print)
    assert result.problems == []
    assert result.acknowledged > 0
