"""Warnings, results and hints of ``holdfast config`` and ``holdfast restart``."""

import click
import pytest

from holdfast.cli import restart
from holdfast.cli.exit_status import report_errors
from holdfast.cluster.cluster_config import ConfigChangeResult
from holdfast.cluster.restart import StartFailureWatch
from holdfast.core.model.cluster_config import ClusterConfig, NodeConfigStatus
from holdfast.core.model.errors import HoldfastError
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.hba import find_hba_warnings, normalize_rule
from holdfast.ha.repair_backoff import REPAIR_FAILING


@pytest.mark.parametrize(
    ("first", "second", "is_shadowed"),
    [
        ("host all all all md5", "hostssl app app 10.0.0.0/24 md5", True),
        ("host a, b all 10.0.0.0 255.0.0.0 reject", "host b app 10.1.0.0/16 md5", True),
        ("local all all peer", "local app app md5", True),
        ("host all all all md5", "local app app md5", False),
        ("host all all all md5", "host replication app all md5", False),
        ("hostssl all all all md5", "host app app all md5", False),
        ("host all all 0.0.0.0/0 md5", "host app app ::1/128 md5", False),
        ("host all all 10.0.0.0/24 reject", "host app app 10.0.0.0/8 md5", False),
        ('host "all" all all reject', "host app app all md5", False),
        ("host all app all reject", "host app app,other all md5", False),
    ],
)
def test_shadowed_rule_gets_a_warning(first: str, second: str, is_shadowed: bool) -> None:
    assert ["has no effect" in warning for warning in find_hba_warnings([first, second])] == [True] * is_shadowed


@pytest.mark.parametrize("address", ["all", "0.0.0.0/0", "0.0.0.0 0.0.0.0", "::/0"])
def test_rule_that_rejects_all_clients_gets_a_warning(address: str) -> None:
    (warning,) = find_hba_warnings([f"host all all {address} reject"])
    assert "rejects all TCP clients" in warning


def test_white_space_matters_only_within_quotes() -> None:
    assert normalize_rule(' host\ta, b   "x  y" all reject # why') == 'host a,b "x  y" all reject'


def test_stored_change_is_pending_on_a_stopped_server_and_fails_on_a_running_one() -> None:
    stopped = NodeConfigStatus(ClusterConfig(), error="timed out")
    result = ConfigChangeResult(1, nodes={"n1": stopped, "n2": None})
    assert (result.ok, result.pending_nodes) == (True, ["n1", "n2"])
    running = NodeConfigStatus(ClusterConfig(), error="invalid", started_at="today")
    assert not ConfigChangeResult(1, nodes={"n1": running}).ok


def test_only_a_new_failure_to_start_ends_a_restart() -> None:
    old, new = (Finding(REPAIR_FAILING, Severity.ALARM, "", f"Attempts: {count}.") for count in (5, 6))
    watch = StartFailureWatch("n2")
    watch.observe([old])
    watch.observe([old])
    with pytest.raises(HoldfastError, match=r"does not start on n2.*Attempts: 6.*config unset"):
        watch.observe([new])


def test_interrupted_rolling_restart_says_how_to_continue(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def interrupt(operation: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(restart, "run_with_cluster", interrupt)
    context = restart.restart.make_context("restart", ["--rolling"])
    with pytest.raises(click.exceptions.Exit), report_errors(context):
        restart.restart.invoke(context)
    assert "run the same command again" in capsys.readouterr().err
