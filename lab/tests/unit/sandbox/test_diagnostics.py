"""Extraction of the last error from process logs."""

import os
import time
from pathlib import Path

import pytest

from holdfast.core.model.cluster_state import Member
from holdfast.postgres.layout import InstanceLayout as ServerLayout
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.configs import write_configs
from holdfast_lab.sandbox.diagnostics import read_last_error
from holdfast_lab.sandbox.processes import ProcessHandle
from holdfast_lab.sandbox.supervisor_plan import CRASH_LOOP_EXITS, ProcessState, RunFiles, SupervisorState
from lab.tests.unit.sandbox.test_layout import make_cluster
from tests.support.ha.builders import report

RULE = '{"event": "rule", "level": "info"}'


@pytest.mark.parametrize(
    ("lines", "expected"),
    [
        ([], ""),
        ([RULE, "Error: no such setting"], "no such setting"),
        (["Error: no such setting", RULE, RULE], "no such setting"),  # the process has restarted
        (["Error: long ago", *[RULE] * 60], "rule"),
        (['{"error": "etcdserver: no space"}'], "etcdserver: no space"),
        (["Killed"], "Killed"),
    ],
)
def test_last_error_is_read_from_log_tail(tmp_path: Path, lines: list[str], expected: str) -> None:
    log = tmp_path / "agent.log"
    log.write_text("\n".join(lines))
    assert read_last_error(log) == expected


async def test_errors_from_before_last_start_are_ignored(tmp_path: Path) -> None:
    layout, file = make_cluster(tmp_path / "c")
    write_configs(layout, file)
    cluster = LocalCluster(layout, file)
    log_dir = ServerLayout(layout.data_dir("n2"), layout.socket_dir(file, "n2"), None).log_dir
    log_dir.mkdir(parents=True)
    log = log_dir / "postgresql-20261126-002945.log"
    log.write_text("2026-11-26 00:29:50 UTC [7] FATAL:  password authentication failed\n")
    reports = {"n2": report(Member("n2", "00000002"), streaming=False)}
    try:
        (problem,) = await cluster.diagnostics.find_problems(reports)
        assert (problem.process_name, problem.message) == ("n2", "PostgreSQL: password authentication failed")
        me = ProcessHandle.from_pid(os.getpid())
        assert me is not None
        RunFiles(layout.run_dir).state.write_text(SupervisorState(me).to_json())
        (problem,) = await cluster.diagnostics.find_problems(reports)
        before = time.time() - me.age_s() - 1
        os.utime(log, (before, before))
        assert await cluster.diagnostics.find_problems(reports) == ()
    finally:
        await cluster.close()


def test_missing_log_has_no_error(tmp_path: Path) -> None:
    assert read_last_error(tmp_path / "nowhere") == ""


def test_usage_error_counts_as_crash_loop_sooner() -> None:
    assert ProcessState(quick_exits=CRASH_LOOP_EXITS, last_status=-9).is_crash_looping()
    assert not ProcessState(quick_exits=CRASH_LOOP_EXITS - 1, last_status=-9).is_crash_looping()
    assert ProcessState(quick_exits=CRASH_LOOP_EXITS - 1, last_status=2).is_crash_looping()
