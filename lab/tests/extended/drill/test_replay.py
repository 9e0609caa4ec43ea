"""The drill ``transaction-replay``, which holds the scenario and its checks."""

import pytest

from holdfast.core.model.errors import HostEnvironmentError
from holdfast.postgres.installation import ENVIRONMENT_VARIABLE, Installation
from holdfast_lab.drill.replay.clients import find_jdbc_command
from holdfast_lab.drill.replay.scenario import run_replay_drill
from tests.support.installations import oldest_and_newest, readable, version_id

pytestmark = [pytest.mark.live, pytest.mark.timeout(600)]


@pytest.mark.parametrize("installation", oldest_and_newest(), ids=version_id)
async def test_eligible_transactions_survive_a_crash_at_each_moment(
    installation: Installation, monkeypatch: pytest.MonkeyPatch
) -> None:
    try:
        find_jdbc_command()
    except HostEnvironmentError as error:
        pytest.skip(str(error))
    monkeypatch.setenv(ENVIRONMENT_VARIABLE, str(readable(installation).bin_dir))
    result = await run_replay_drill(print, crashes=4)
    assert result.problems == []
    assert result.crashes == 4
