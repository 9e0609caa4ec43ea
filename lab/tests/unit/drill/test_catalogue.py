"""Descriptions and order of the drill catalogue."""

import pytest

from holdfast_lab.drill.catalogue import CATALOGUE
from holdfast_lab.drill.scenario import Drill


@pytest.mark.parametrize("drill", CATALOGUE.values(), ids=list(CATALOGUE))
def test_drill_has_well_formed_description_and_expectations(drill: Drill) -> None:
    assert drill == CATALOGUE[drill.name]
    assert drill.title[0].isupper()
    assert not drill.title.endswith(".")
    assert drill.proves[0].islower()
    assert drill.fault
    assert drill.expect.target_stall_ms <= drill.expect.max_stall_ms
