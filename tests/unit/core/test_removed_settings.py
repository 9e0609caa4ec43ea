"""Records, files and commands that still contain what version 0.3.0 had for prewarming."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from holdfast.cli import main
from holdfast.core.config.policy import DEFAULT_POLICY, Durability, Policy
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.errors import StoredStateError
from holdfast.core.model.node_report import NodeReport
from holdfast.features.deploy.apply.parsing import parse_declaration
from holdfast.features.deploy.apply.rules import compare_policy
from holdfast.ha.dcs_rebuild import PolicyCopy
from tests.support.ha.builders import N2, report

POLICY = Policy(durability=Durability.DEGRADING)
STORED = json.loads(POLICY.to_json()) | {"prewarm_mib_per_s": 32, "prewarm_max_list_kib": 4096}


def test_stored_policy_and_its_copy_keep_their_other_settings() -> None:
    assert Policy.from_json(json.dumps(STORED).encode()) == POLICY
    assert PolicyCopy(1, 1, json.dumps(STORED)).parse_policy() == POLICY


def test_unknown_setting_of_a_stored_policy_is_still_an_error() -> None:
    with pytest.raises(StoredStateError, match="prewarm_more"):
        Policy.from_json(json.dumps(STORED | {"prewarm_more": 1}).encode())


def test_declaration_changes_only_the_remaining_settings() -> None:
    declaration = parse_declaration('[policy]\nprewarm_mib_per_s = 32\ndurability = "degrading"', Path("cluster.toml"))
    assert declaration.policy is not None
    differences, _ = compare_policy(DEFAULT_POLICY, declaration.policy)
    assert [difference.key for difference in differences] == ["policy.durability"]


def test_removed_timeout_is_ignored() -> None:
    assert Timeouts.model_validate({"prewarm_timeout_ms": 1, "stop_timeout_ms": 500}) == Timeouts(stop_timeout_ms=500)


def test_command_refuses_a_removed_setting_and_names_the_alternative() -> None:
    done = CliRunner().invoke(main, ["config", "policy", "set", "prewarm_mib_per_s=32"])
    assert done.exit_code == 2
    assert "autoprewarm" in done.output


def test_cache_in_the_report_of_an_older_agent_is_ignored() -> None:
    current = report(N2)
    cache = {"hot_blocks": 1000, "missing_blocks": 30, "missing_extensions": []}
    assert NodeReport.from_json(json.dumps(json.loads(current.to_json()) | {"cache": cache}).encode()) == current
