"""The drill ``cdc-failover``, which holds the scenario and its checks."""

import pytest

from holdfast.postgres.installation import ENVIRONMENT_VARIABLE, Installation
from holdfast_lab.drill.cdc.scenario import run_cdc_drill
from tests.support.installations import oldest_and_newest, readable, version_id

pytestmark = [pytest.mark.live, pytest.mark.timeout(1200)]


@pytest.mark.parametrize("installation", oldest_and_newest(), ids=version_id)
async def test_consumers_receive_exactly_the_surviving_commits(
    installation: Installation, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(ENVIRONMENT_VARIABLE, str(readable(installation).bin_dir))
    result = await run_cdc_drill(print)
    print(result)
    assert result.problems == []
    assert (result.failovers, result.discarded) == (10, 3)
    assert result.acknowledged > 0
    assert result.commit_tokens > 0
