"""The drill ``major-upgrade``, which holds the scenario and its checks."""

from __future__ import annotations

import pytest

from holdfast.postgres.installation import ENVIRONMENT_VARIABLE
from holdfast_lab.drill.major_upgrade import NEW_BIN_DIR_VARIABLE, run_major_upgrade_drill
from tests.support.installations import oldest_and_newest, readable

VERSIONS = oldest_and_newest()
pytestmark = [
    pytest.mark.live,
    pytest.mark.exclusive,
    pytest.mark.timeout(1200),
    pytest.mark.skipif(len({found.major for found in VERSIONS}) < 2, reason="needs two major versions"),
]


async def test_cutover_and_rollback_fail_no_transaction(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(ENVIRONMENT_VARIABLE, str(readable(VERSIONS[0]).bin_dir))
    monkeypatch.setenv(NEW_BIN_DIR_VARIABLE, str(readable(VERSIONS[-1]).bin_dir))
    result = await run_major_upgrade_drill(print)
    assert result.problems == []
    assert result.acknowledged > 0
