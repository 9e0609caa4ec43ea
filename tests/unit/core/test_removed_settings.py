"""Records, files and commands that still contain what version 0.3.0 had for prewarming and for sockets."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner
from structlog.testing import capture_logs

from holdfast.agent.dcs_cache import DcsCache
from holdfast.cli import main
from holdfast.core.config.policy import DEFAULT_POLICY, Durability, Policy
from holdfast.core.config.settings import ListenerSettings
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import StoredStateError
from holdfast.core.model.node_report import NodeReport
from holdfast.dcs.interface import DcsEntry
from holdfast.features.deploy.apply.parsing import parse_declaration
from holdfast.features.deploy.apply.rules import compare_policy
from holdfast.ha.dcs_rebuild import PolicyCopy
from holdfast_lab.memory_dcs import MemoryDcs
from tests.support.ha.builders import N2, report
from tests.unit.cli.test_daemon_imports import WITNESS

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


def test_removed_socket_directories_are_ignored() -> None:
    values = {"write_port": 6432, "read_port": 6433, "users_file": "/users"}
    with_sockets = {**values, "server_sockets": {"n1": "/run/postgresql"}}
    assert ListenerSettings.model_validate(with_sockets) == ListenerSettings.model_validate(values)


def test_command_refuses_a_removed_setting_and_names_the_alternative() -> None:
    done = CliRunner().invoke(main, ["config", "policy", "set", "prewarm_mib_per_s=32"])
    assert done.exit_code == 2
    assert "autoprewarm" in done.output


def test_cache_in_the_report_of_an_older_agent_is_ignored() -> None:
    current = report(N2)
    cache = {"hot_blocks": 1000, "missing_blocks": 30, "missing_extensions": []}
    assert NodeReport.from_json(json.dumps(json.loads(current.to_json()) | {"cache": cache}).encode()) == current


@pytest.mark.parametrize("source", ["file", "environment"])
def test_daemon_starts_with_a_removed_timeout_and_names_the_alternative(source: str, tmp_path: Path) -> None:
    config = tmp_path / "witness.toml"
    config.write_text(WITNESS + ("timeouts.prewarm_timeout_ms = 1" if source == "file" else ""))
    variables = {"HOLDFAST__TIMEOUTS__PREWARM_TIMEOUT_MS": "1"} if source == "environment" else {}
    command = [sys.executable, "-m", "holdfast.cli", "run", "witness", "--check", "--config", str(config)]
    done = subprocess.run(command, env=os.environ | variables, capture_output=True, text=True, check=True)
    assert "timeouts.prewarm_timeout_ms" in done.stderr
    assert "autoprewarm" in done.stderr


@pytest.mark.parametrize(("rate", "count"), [(0, 0), (32, 1)])
def test_agent_logs_a_removed_setting_only_if_an_operator_had_changed_it(rate: int, count: int) -> None:
    keys = DcsKeys("main")
    cache = DcsCache(MemoryDcs("main"), keys, lambda: None)
    with capture_logs() as logs:
        cache.update_policy(DcsEntry(keys.policy, json.dumps(STORED | {"prewarm_mib_per_s": rate}).encode(), 1))
    assert cache.policy == POLICY
    assert ["autoprewarm" in entry["message"] for entry in logs] == [True] * count
