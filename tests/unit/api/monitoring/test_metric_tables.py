"""Completeness of the exported metrics."""

from holdfast.api.monitoring.exposition import render_metrics
from holdfast.api.monitoring.policy_metrics import POLICY_METRICS
from holdfast.core.config.policy import DEFAULT_POLICY
from tests.support.metrics import parsed


def test_every_policy_setting_with_a_value_is_exported() -> None:
    changes = {
        "max_concurrent_statements": 7,
        "classes": {"bi": {"users": ["a", "b"]}},
        "nodes": {"n2": {"promotable": False}},
    }
    policy = DEFAULT_POLICY.with_changes(changes)
    samples = parsed(render_metrics(POLICY_METRICS, policy).decode())
    assert {key[1] for key in samples} >= {name for name, value in policy if value is not None} - {*changes, "format"}
    assert samples["policy_setting", "max_concurrent_statements"] == 7
    assert samples["policy_setting", "classes.bi.users"] == 2
    assert samples["policy_setting", "classes.critical.weight"] == 60
    assert samples["policy_setting", "n2.promotable"] == 0
    assert samples["policy_choice", "quarantine", "probation"] == 1
    assert ("policy_setting", "synchronous_node_count") not in samples
