"""The codes of the findings about regions."""

from holdfast.core.model.findings import CODES
from holdfast.features.region.health_rules import RegionCondition


def test_every_condition_is_listed() -> None:
    assert not {*RegionCondition} - CODES.keys()
