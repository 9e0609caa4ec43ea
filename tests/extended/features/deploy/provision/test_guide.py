"""Every command of the user guide, in order, on bare hosts. ``HOLDFAST_REWRITE_GUIDE=1`` stores their output.

The checks after each section only read, and wait for nothing, so that they cannot help the next section succeed.
"""

import os
import ssl
import urllib.request
from collections.abc import Callable
from itertools import groupby
from pathlib import Path
from typing import Any

import psycopg
import pytest

from tests.support.installations import oldest_and_newest
from tests.support.project_files import ROOT
from tests.support.provision.guide import boot_guide_hosts, follow_step
from tests.support.provision.packages import build_packages
from tests.support.provision.playbook import ADDRESSES, DECLARED, ControlNode
from tests.support.transcript import PageStep, insert_outputs, read_steps
from tools.debian_root import SUITE, find_missing_prerequisite

PAGE = ROOT / "docs/guide.md"
NEW = [found for found in oldest_and_newest() if found.major == 18 and not found.bin_dir.is_relative_to("/usr")]
pytestmark = [
    pytest.mark.live,
    pytest.mark.timeout(3600),  # the first run compiles the proxy
    pytest.mark.skipif(not NEW, reason="needs a self-contained PostgreSQL 18 in HOLDFAST_TESTED_PG_BINDIR"),
]


def query(control: ControlNode, statement: str) -> list[tuple[Any, ...]]:
    with psycopg.connect(control.build_dsn(DECLARED["vip"])) as connection:
        return connection.execute(statement).fetchall()


def check_cluster(control: ControlNode, *possible_primaries: str) -> None:
    ((primary,),) = query(control, "SHOW cluster_name")
    assert primary in possible_primaries
    standbys = query(control, "SELECT split_part(application_name, '_', 1) FROM pg_stat_replication")
    assert {name for (name,) in standbys} == ADDRESSES.keys() - {primary}


def check_orders(control: ControlNode) -> None:
    rows = query(control, "SELECT item, cents FROM orders ORDER BY id")
    items = [*(f"item {number}" for number in range(1, 100_001)), "during the failure"]
    assert rows == [(item, 500) for item in items]


def check_connection(control: ControlNode) -> None:
    assert query(control, "SELECT count(*) FROM orders") == [(100_000,)]


def check_monitoring(control: ControlNode) -> None:
    operator = control.clone / "cluster/operator"
    context = ssl.create_default_context(cafile=operator / "ca.crt")
    context.load_cert_chain(operator / "tls.crt", operator / "tls.key")
    browser = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context))
    browser.addheaders = [("Authorization", f"Bearer {(operator / 'api-token').read_text().strip()}")]
    for path, expected in (("console", b"<html"), ("v1/backups", b"verified")):
        with browser.open(f"https://10.0.1.11:8008/{path}") as response:
            assert expected in response.read()
    targets = (control.clone / "monitoring/holdfast-targets/main.yml").read_text()
    assert all(f"{address}:{port}" in targets for address in ADDRESSES.values() for port in (8008, 8009))


def check_failure(control: ControlNode) -> None:
    check_cluster(control, "pg-prod-01", "pg-prod-03")
    check_orders(control)


def check_restore(control: ControlNode) -> None:
    check_cluster(control, *ADDRESSES)
    check_orders(control)
    assert control.run_on_hosts("find /var/lib/holdfast* -name 'former-*'") == [""] * 3


def check_migration(control: ControlNode) -> None:
    check_orders(control)
    assert query(control, "SELECT DISTINCT pg_typeof(cents)::text FROM orders") == [("bigint",)]
    assert query(control, "SELECT indisvalid FROM pg_index WHERE indexrelid = 'orders_item'::regclass") == [(True,)]
    assert control.machine.run("pg_lsclusters --no-header") == ""


def check_upgrade(control: ControlNode) -> None:
    check_cluster(control, *ADDRESSES)
    check_migration(control)
    assert control.run_on_hosts("cat /var/lib/holdfast/data/PG_VERSION") == ["18\n"] * 3


CHECKS: dict[str, Callable[[ControlNode], None]] = {
    "Install": lambda control: check_cluster(control, "pg-prod-01"),
    "Connect": check_connection,
    "Monitor": check_monitoring,
    "Switch over": lambda control: check_cluster(control, "pg-prod-02"),
    "Lose a host": check_failure,
    "Restore a table": check_orders,
    "Restore the cluster": check_restore,
    "Change the schema": check_migration,
    "Upgrade PostgreSQL": check_upgrade,
}


def run_step(control: ControlNode, step: PageStep) -> str:
    done = follow_step(control, step)
    print(f"$ {step.script}{done.stdout}", flush=True)
    expected = {1} if "must fail" in step.notes else {0, 1} if "may fail" in step.notes else {0}
    assert done.returncode in expected, step.script
    return done.stdout


def test_every_task_succeeds_at_the_first_attempt_with_the_output_shown(tmp_path: Path) -> None:
    if reason := find_missing_prerequisite():
        pytest.skip(reason)
    page = PAGE.read_text()
    steps = read_steps(page)
    assert {step.section for step in steps} == CHECKS.keys()
    outputs: dict[PageStep, str] = {}
    with boot_guide_hosts(build_packages(SUITE, tmp_path), NEW[0]) as control:
        assert control.run_on_hosts("command -v holdfast etcd psql pgbackrest || true") == [""] * 3
        for section, own_steps in groupby(steps, lambda step: step.section):
            outputs |= {step: run_step(control, step) for step in own_steps}
            CHECKS[section](control)
    if os.environ.get("HOLDFAST_REWRITE_GUIDE"):
        PAGE.write_text(insert_outputs(page, outputs))
    outdated = [step.script for step in steps if step.shown is not None and step.excerpt(outputs[step]) is None]
    assert not outdated, "the page showed other output: rewrite it with HOLDFAST_REWRITE_GUIDE=1, and review the result"
