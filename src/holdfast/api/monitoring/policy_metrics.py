"""Metrics generated from the fields of the policy."""

from collections.abc import Sized
from typing import Final

from holdfast.api.monitoring.error_budget import get_targets_percent
from holdfast.api.monitoring.exposition import Metric, Samples
from holdfast.core.config.policy import Policy


def _sample_numeric_settings(policy: Policy) -> Samples:
    for name, value in policy.flatten().items():
        if not isinstance(value, str):
            yield name, len(value) if isinstance(value, Sized) else value


def _sample_enum_settings(policy: Policy) -> Samples:
    return [(name, value, 1) for name, value in policy.flatten().items() if isinstance(value, str)]


POLICY_METRICS: Final[tuple[Metric[Policy], ...]] = (
    Metric(
        "holdfast_policy_setting",
        "Policy value in effect in this process, in the unit of its name. True is 1; a list gives its length.",
        ("name",),
        _sample_numeric_settings,
    ),
    Metric(
        "holdfast_policy_choice", "1 for the current value of a text setting.", ("name", "value"), _sample_enum_settings
    ),
    Metric(
        "holdfast_objective_ratio",
        "Share of requests that must meet the availability or latency objective.",
        ("objective",),
        lambda policy: [(name, round(percent / 100, 12)) for name, percent in get_targets_percent(policy).items()],
    ),
)
