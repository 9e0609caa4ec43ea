"""The drill ``game-day``, which holds the scenario and its checks."""

import pytest

from holdfast.postgres.installation import ENVIRONMENT_VARIABLE, Installation
from holdfast_lab.drill.game_day import run_game_day_drill
from tests.support.installations import oldest_and_newest, readable, version_id

pytestmark = [pytest.mark.live, pytest.mark.timeout(600)]


@pytest.mark.parametrize("installation", oldest_and_newest()[-1:], ids=version_id)
async def test_scheduled_game_days_lose_nothing_and_unsafe_ones_are_refused(
    installation: Installation, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(ENVIRONMENT_VARIABLE, str(readable(installation).bin_dir))
    result = await run_game_day_drill(print)
    assert result.problems == []
    assert result.acknowledged > 0
