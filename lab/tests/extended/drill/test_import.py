"""The drill ``import``, which holds the scenario and its checks."""

import pytest

from holdfast_lab.drill.importing.scenario import run_import_drill

pytestmark = [pytest.mark.live, pytest.mark.exclusive, pytest.mark.timeout(1200)]


async def test_import_through_faults_loses_no_write() -> None:
    result = await run_import_drill(print)
    assert result.problems == []
