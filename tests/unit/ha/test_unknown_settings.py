"""Errors for unknown settings and policy keys."""

from typing import Any

import pytest

from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.config.settings import NodeSettings, parse_settings
from holdfast.core.model.errors import ConfigurationError


@pytest.mark.parametrize(
    ("text", "hint"),
    [
        ("[dsc]", '"dcs"'),
        ("[timeouts]\nhang_timout_ms = 1", '"hang_timeout_ms"'),
        ("[[hooks.webhooks]]\nsecretfile = 'x'", '"secret_file"'),
        ("[timeouts]\nkill_timeout_ms = 1", "cannot be set"),
    ],
)
def test_unknown_setting_names_the_closest_one(text: str, hint: str) -> None:
    with pytest.raises(ConfigurationError, match=f"{hint}; see `holdfast manual reference/settings`"):
        parse_settings(text, NodeSettings, "node.toml")


@pytest.mark.parametrize(
    ("changes", "closest"),
    [
        ({"synchronous_nodes": 1}, "synchronous_node_count"),
        ({"maximum_lag_bytes": 1}, "max_failover_lag_bytes"),
        ({"classes": {"normal": {"wieght": 1}}}, "weight"),
        ({"nodes": {"n1": {"prio": 1}}}, "priority"),
    ],
)
def test_unknown_policy_key_names_the_closest_one(changes: dict[str, Any], closest: str) -> None:
    with pytest.raises(ConfigurationError, match=f'"{closest}"; see `holdfast manual reference/settings`'):
        DEFAULT_POLICY.with_changes(changes)
