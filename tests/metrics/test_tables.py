"""What is among the metrics."""

from __future__ import annotations

import re

from holdfast.metrics.exposition import exposition
from holdfast.metrics.node import NODE
from holdfast.metrics.policy import POLICY
from holdfast.metrics.proxy import PROXY
from holdfast.model.policy import DEFAULT_POLICY
from tests.house.tree import ROOT
from tests.metrics.scraping import parsed


def test_every_setting_of_the_policy_that_has_a_value_is_there() -> None:
    changes = {"statements_max": 7, "classes": {"bi": {"users": ["a", "b"]}}, "nodes": {"n2": {"promotable": False}}}
    policy = DEFAULT_POLICY.changed(changes)
    found = parsed(exposition(POLICY, policy).decode())
    assert {key[1] for key in found} >= {name for name, value in policy if value is not None} - {*changes, "format"}
    assert found["policy_setting", "statements_max"] == 7
    assert found["policy_setting", "classes.bi.users"] == 2
    assert found["policy_setting", "classes.critical.share"] == 60
    assert found["policy_setting", "n2.promotable"] == 0
    assert found["policy_choice", "quarantine", "alone"] == 1
    assert ("policy_setting", "confirmations") not in found


def test_alerts_name_metrics_that_exist() -> None:
    named = set(re.findall(r"holdfast_\w+", (ROOT / "docs" / "alerts.yml").read_text()))
    assert named
    assert named <= {metric.name for metric in PROXY} | {metric.name for metric in NODE}
