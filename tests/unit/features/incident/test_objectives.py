"""Service objectives in the policy."""

import pytest

from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.model.errors import ConfigurationError
from holdfast.features.incident.operations import get_objectives
from holdfast.features.incident.slo_impact import ServiceObjectives


def test_objectives_are_read_from_policy() -> None:
    assert get_objectives(DEFAULT_POLICY) == ServiceObjectives(availability_percent=99.9)
    changes = {"objective_rto_ms": 2000, "objective_rpo_ms": 0, "objective_availability_percent": 99.95}
    changes["objective_window_days"] = 7
    assert get_objectives(DEFAULT_POLICY.with_changes(changes)) == ServiceObjectives(2000, 99.95, 0, 7)


@pytest.mark.parametrize("availability", [100, -1])
def test_availability_out_of_range_is_rejected(availability: float) -> None:
    with pytest.raises(ConfigurationError, match="policy objective_availability_percent"):
        DEFAULT_POLICY.with_changes({"objective_availability_percent": availability})
