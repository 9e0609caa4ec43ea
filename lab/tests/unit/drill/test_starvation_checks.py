"""The drill `cpu-starvation` accepts "slow" and "unknown", but no report of a failure."""

from dataclasses import replace
from typing import Any

import pytest

from holdfast_lab.drill.starvation.browser import ConsoleView
from holdfast_lab.drill.starvation.checks import COMMAND_CHECKS, find_console_gaps

_NODE = {"name": "n2", "role": "unknown", "findings": [{"code": "replay_backlog", "message": "slow"}]}
_TRUE_OUTPUTS: dict[str, dict[str, Any]] = {
    "status": {"running": True, "dcs_reachable": True, "primary": "n1", "primary_lost": None, "nodes": [_NODE]},
    "check now": {"findings": []},
    "check failover": {"primary": "n1", "primary_failure": None, "on_primary_loss": {"candidate": "n2"}},
}


@pytest.mark.parametrize(
    ("command", "change"),
    [
        ("status", {"primary": None}),
        ("status", {"primary_lost": "hung"}),
        ("status", {"nodes": [{**_NODE, "role": "unresponsive"}]}),
        ("status", {"nodes": [{**_NODE, "findings": [{"code": "ha_loop_stalled", "message": "stalled"}]}]}),
        ("check now", {"findings": [{"code": "storage_stalled", "message": "stalled"}]}),
        ("check failover", {"primary_failure": "unreachable"}),
        ("check failover", {"on_primary_loss": {"candidate": None, "reason": "no standby"}}),
    ],
)
def test_report_of_a_failure_is_a_false_statement(command: str, change: dict[str, Any]) -> None:
    check = COMMAND_CHECKS[command]
    assert list(check(_TRUE_OUTPUTS[command], "n1")) == []
    assert len(list(check(_TRUE_OUTPUTS[command] | change, "n1"))) == 1


@pytest.mark.parametrize(
    "change",
    [
        {"headline": "State unknown"},
        {"topology": "Loading…"},
        {"findings": "Could not refresh: timed out"},
        {"sessions": "1 s old. n1 is not included"},
    ],
)
def test_console_may_show_old_data_but_not_none(change: dict[str, str]) -> None:
    view = ConsoleView("Needs attention", "n1 primary", "Stale: 20 s old", "1 s old")
    assert not list(find_console_gaps(view, "n1"))
    assert list(find_console_gaps(replace(view, **change), "n1"))
