"""The drills of the example shop, which hold their own checks."""

from __future__ import annotations

from pathlib import Path

import pytest

from holdfast.drill.standalone import StandaloneOptions
from shop_drills.catalogue import load_drills, select_series

pytestmark = [pytest.mark.live, pytest.mark.timeout(1500)]


@pytest.mark.parametrize("name", load_drills())
async def test_protection_meets_the_criterion_that_the_control_misses(name: str, tmp_path: Path) -> None:
    result = await select_series(name).execute(StandaloneOptions(print, 1, tmp_path))
    assert result.problems == []
    assert len(result.drills[0].trials) == 4
