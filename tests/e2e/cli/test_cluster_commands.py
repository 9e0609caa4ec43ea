"""A local cluster operated through the command line.

Cluster commands get only a copy of the client configuration and of the token, as on an operator's own machine.
"""

import asyncio
import json
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import psycopg
import pytest

from holdfast.api.requests import describe_requester
from holdfast.core.model.client_response import ClientResponse
from holdfast.core.model.cluster_state import Member
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.lost_transactions import LostTransaction, LostTransactionReport, SalvageResult, TupleCounts
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.quarantine import QuarantinedQuery, QuarantineState
from holdfast.core.sql.fingerprint import fingerprint
from holdfast.features.incident.lost.types import CHANGES_FILE
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.layout import OPERATOR_NAME
from holdfast_lab.sandbox.processes import ProcessHandle, find_postmaster
from tests.support.cli.runner import DEADLINE_S, assert_refused, holdfast
from tests.support.ports import free_port
from tests.support.sandbox.fixtures import processes_below
from tests.support.sandbox.supervision import until

pytestmark = [pytest.mark.live, pytest.mark.timeout(600)]


def run_json(*arguments: object, status: int = 0) -> Any:
    """Run a command with ``--json`` and return its parsed output."""
    done = holdfast(*arguments, "--json")
    assert done.returncode == status, f"{done.stdout}\n{done.stderr}"
    return json.loads(done.stdout)


class Running:
    """A cluster created by ``holdfast up``."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.cluster = LocalCluster.open(root)
        layout, self.client_file = self.cluster.layout, root.parent / "operator" / "client.toml"
        self.client_file.parent.mkdir()
        token = shutil.copy(layout.secret_file("api-token"), self.client_file.parent)
        text = layout.client_config.read_text().replace(str(layout.secret_file("api-token")), Path(token).name)
        certificates = layout.tls_settings(OPERATOR_NAME).cert_file.parent
        shutil.copytree(certificates, self.client_file.with_name("tls"))
        text = text.replace(str(certificates), "tls")
        assert str(root) not in text
        self.client_file.write_text(text)
        self.config = ("--config", self.client_file)

    def status(self, *, local: bool = False) -> dict[str, Any]:
        """Return the status. Only the ``local`` one includes the supervisor and the processes' logs."""
        done = holdfast("status", *(("--dir", self.root) if local else self.config), "--json")
        result: dict[str, Any] = json.loads(done.stdout)
        assert done.returncode == (0 if result["healthy"] else 1)
        return result

    def wait_until_healthy(self) -> dict[str, Any]:
        result: list[dict[str, Any]] = []

        def healthy() -> bool:
            result.append(self.status())
            return bool(result[-1]["ready"])

        until(healthy, "the cluster is healthy", deadline_s=DEADLINE_S)
        return result[-1]

    def process(self, name: str) -> ProcessHandle:
        process = self.cluster.read_supervisor_state().processes[name].process
        assert process is not None
        return process

    def write(self, text: str) -> None:
        with psycopg.connect(self.cluster.write_dsn, autocommit=True, connect_timeout=30) as connection:
            connection.execute("CREATE TABLE IF NOT EXISTS messages (text text)")
            connection.execute("INSERT INTO messages VALUES (%s)", (text,))

    def read(self) -> list[str]:
        with psycopg.connect(self.cluster.write_dsn, autocommit=True, connect_timeout=30) as connection:
            return [row[0] for row in connection.execute("SELECT text FROM messages")]


@pytest.fixture(scope="module")
def running() -> Iterator[Running]:
    place = Path(tempfile.mkdtemp(prefix="holdfast-test-"))
    place.chmod(0o711)
    root = place / "cluster"
    try:
        done = holdfast("up", "--dir", root)
        assert done.returncode == 0, f"{done.stdout}\n{done.stderr}"
        assert "n1: is primary" in done.stdout
        yield Running(root)
    finally:
        holdfast("down", "--dir", root)
        left = processes_below(place)
        for process in left:
            process.send_signal(signal.SIGKILL)
        shutil.rmtree(place, ignore_errors=True)
    assert left == []


def test_status_shows_roles_and_tolerated_failures(running: Running) -> None:
    result = running.wait_until_healthy()
    assert result["tolerates"] == "the primary or one standby may fail"
    assert {node["name"]: node["role"] for node in result["nodes"]}[result["primary"]] == "primary"
    assert all(node["agent_alive"] for node in result["nodes"])
    text = holdfast("status", *running.config).stdout
    assert "tolerates   the primary or one standby may fail" in text


def test_up_leaves_running_cluster_unchanged(running: Running) -> None:
    before = running.cluster.read_supervisor_state()
    assert run_json("up", "--dir", running.root)["started"] is False
    assert running.cluster.read_supervisor_state().supervisor == before.supervisor
    assert_refused(holdfast("up", "--dir", running.root, "--port", "1"), "--port 1", "stop it first")


def test_application_writes_to_primary_and_reads_from_standby(running: Running) -> None:
    running.write("hello")
    assert "hello" in running.read()
    with psycopg.connect(running.cluster.read_dsn, autocommit=True) as connection:
        row = connection.execute("SELECT pg_is_in_recovery()").fetchone()
    assert row == (True,)


def test_wrong_password_is_rejected(running: Running) -> None:
    dsn = f"postgresql://app:wrong@127.0.0.1:{running.cluster.file.ports.write}/app"
    with pytest.raises(psycopg.OperationalError, match="password authentication failed"):
        psycopg.connect(dsn)


def test_killed_agent_is_restarted_and_postgresql_keeps_running(running: Running) -> None:
    primary = running.wait_until_healthy()["primary"]
    postmaster = find_postmaster(running.cluster.layout.data_dir(primary))
    agent = running.process(primary)
    agent.send_signal(signal.SIGKILL)
    running.write("while its agent is dead")
    until(
        lambda: running.cluster.read_supervisor_state().processes[primary].process not in (None, agent),
        "the agent is started again",
    )
    after = running.wait_until_healthy()
    assert find_postmaster(running.cluster.layout.data_dir(primary)) == postmaster
    assert after["primary"] == primary
    assert running.process(primary) != agent


def test_killed_proxy_is_restarted(running: Running) -> None:
    proxy = running.process("proxy")
    proxy.send_signal(signal.SIGKILL)
    until(
        lambda: running.cluster.read_supervisor_state().processes["proxy"].process not in (None, proxy),
        "the proxy is started again",
    )

    def writes() -> bool:
        try:
            running.write("after the proxy")
        except psycopg.OperationalError:
            return False
        return True

    until(writes, "the new proxy takes writes")


def test_cluster_survives_killed_supervisor(running: Running) -> None:
    running.wait_until_healthy()
    state = running.cluster.read_supervisor_state()
    assert state.supervisor is not None
    state.supervisor.send_signal(signal.SIGKILL)
    assert state.supervisor.wait(DEADLINE_S)
    running.write("without a supervisor")
    result = running.status(local=True)
    assert (result["running"], result["supervised"], result["healthy"]) == (True, False, False)
    assert result["primary"] is not None
    text = holdfast("status", "--dir", running.root, environment={"HOLDFAST_COMMAND": "./holdfast"}).stdout
    assert f"the supervisor is not running: restart it with `./holdfast up --dir {running.root}`" in " ".join(
        text.split()
    )
    assert run_json("up", "--dir", running.root)["started"] is True
    after = running.cluster.read_supervisor_state()
    assert {n: p.process for n, p in after.processes.items()} == {n: p.process for n, p in state.processes.items()}
    assert running.wait_until_healthy()["running"]


def test_switchover_promotes_requested_standby(running: Running) -> None:
    before = running.wait_until_healthy()
    target = next(node["name"] for node in before["nodes"] if node["name"] != before["primary"])
    assert run_json("switchover", *running.config, "--to", target)["ok"] is True
    after = running.wait_until_healthy()
    assert after["primary"] == target
    assert after["epoch"] == before["epoch"] + 1
    assert_refused(holdfast("switchover", *running.config, "--to", "n9"), "--to n9", "n1, n2, n3")


def test_admission_policy_and_ramp_commands_take_effect(running: Running) -> None:
    running.wait_until_healthy()
    place = running.config
    wanted = ("max_concurrent_statements=50", "classes.background.users=etl, reports", "classes.nightly.weight=3")
    assert run_json("config", "policy", "set", *wanted, *place)["ok"] is True
    shown = holdfast("config", "policy", "show", *place).stdout
    assert re.search(r'classes.background +weight=10 +max_concurrency_percent=30 .*users=\["etl", "reports"\]', shown)

    def read_admission() -> Any:
        (admission,) = run_json("traffic", "ramp", "show", *place)["proxies"].values()
        return admission

    until(lambda: read_admission()["write"]["limit"] == 50, "the limit applies", deadline_s=DEADLINE_S)
    assert set(read_admission()["read"]["classes"]) == {"critical", "normal", "background", "nightly"}
    assert "write: limit 50; 0 in flight, 0 waiting" in holdfast("traffic", "ramp", "show", *place).stdout
    for action in ("hold", "resume", "faster", "end"):
        assert action in run_json("traffic", "ramp", action, *place)["message"]
    event_lines = holdfast("incident", "export", "--everything", *place).stdout.splitlines()
    requests = [e["detail"] for e in map(json.loads, event_lines) if e["kind"] == "ramp.requested"]
    assert [detail["action"] for detail in requests] == ["hold", "resume", "faster", "end"]
    assert {detail["author"] for detail in requests} == {describe_requester()}
    assert {detail["address"] for detail in requests} == {"127.0.0.1"}
    for wrong, *fragments in (
        ("classes.background.weight=much", "classes.background.weight", "'much'"),
        ("classes.background.speed=1", "classes.background.speed is not known"),
        ("classes.Background.weight=1", "classes.Background"),
        ("classes.background=10", "classes.background.weight=20"),
        ("ramp_start_percent=0", "ramp_start_percent", "not 0"),
    ):
        assert_refused(
            holdfast("config", "policy", "set", wrong, *place), *fragments, status=2 if "=10" in wrong else 1
        )
    again = ("max_concurrent_statements=", "classes.background=", "classes.nightly=")
    assert run_json("config", "policy", "set", *again, *place)["ok"] is True
    assert run_json("config", "policy", "show", *place)["classes"] == {}


def test_quarantined_query_can_be_listed_kept_and_released(running: Running) -> None:
    running.wait_until_healthy()
    place = running.config
    assert run_json("traffic", "quarantine", "list", *place) == []
    assert "no statements are quarantined" in holdfast("traffic", "quarantine", "list", *place).stdout
    assert_refused(
        holdfast("traffic", "quarantine", "release", "0123456789ab", *place),
        "0123456789ab",
        "quarantine list",
        status=1,
    )
    result = fingerprint(b"select 1 from quarantined")
    query = QuarantinedQuery(
        result.id, result.text, (1,), QuarantineState.PROBATION, "quarantine.crashed", 3, 1200, time.time() * 1000
    )

    async def quarantine_query() -> None:
        cluster = LocalCluster.open(running.root)
        try:
            await cluster.dcs().put(DcsKeys(cluster.name).quarantined_queries + query.id, query.to_json())
        finally:
            await cluster.close()

    asyncio.run(quarantine_query())
    assert [entry["id"] for entry in run_json("traffic", "quarantine", "list", *place)] == [query.id]
    until(
        lambda: "QUARANTINE" in str(running.status()["proxy_restrictions"]),
        "status shows it",
        deadline_s=DEADLINE_S,
    )
    assert "quarantined" not in str(running.status()["proxy_restrictions"])
    with urllib.request.urlopen(f"http://127.0.0.1:{running.cluster.file.ports.proxy_api}/v1/status") as anonymous:
        page = anonymous.read().decode()
    assert (query.id in page, query.text in page) == (True, False)
    assert "kept" in run_json("traffic", "quarantine", "keep", query.id, *place)["message"]
    text = holdfast("traffic", "quarantine", "list", *place).stdout
    assert re.search(
        rf"{query.id}  refused .*select \? from quarantined\n.*the operator set this state\n.*3 sessions", text
    )
    assert "released" in holdfast("traffic", "quarantine", "release", query.id, *place).stdout
    until(lambda: not running.status()["proxy_restrictions"], "the quarantine is lifted", deadline_s=DEADLINE_S)
    assert_refused(
        holdfast("config", "policy", "set", "quarantine=maybe", *place), "policy quarantine", "'maybe'", status=1
    )


def has_unreplicated_commits(running: Running) -> bool:
    """Return True if commits without a recorded response were in flight at a crash, which happens by chance."""
    reports = json.loads(holdfast("incident", "lost", "show", *running.config, "--json").stdout)["reports"]
    return not all(ClientResponse(t["client_response"]).is_unacknowledged for a in reports for t in a["transactions"])


def test_drill_passes_on_running_cluster(running: Running) -> None:
    running.wait_until_healthy()
    result, report = running.root.parent / "result.json", running.root.parent / "report"
    done = holdfast(
        "lab",
        "drill",
        "run",
        "primary-crash",
        "--dir",
        running.root,
        "--seed",
        7,
        "--output",
        result,
        "--report",
        report,
    )
    assert done.returncode == 0, f"{done.stdout}\n{done.stderr}"
    found = json.loads(result.read_text())
    assert (found["drill"], found["seed"], found["passed"]) == ("primary-crash", 7, True)
    assert (found["writes"]["lost"], found["writes"]["duplicated"]) == (0, 0)
    assert found["no_loss_proven"] is not has_unreplicated_commits(running)
    assert found["settings"] == running.cluster.settings_hash
    assert Path(found["report"]).is_file()
    assert running.wait_until_healthy()["primary"] == found["new_primary"]


def test_incident_commands_describe_switchover_and_crash(running: Running, tmp_path: Path) -> None:
    running.wait_until_healthy()
    planned, crash = run_json("incident", "list", *running.config)[-2:]
    assert (planned["switchover"], crash["switchover"]) == (True, False)
    proved = not has_unreplicated_commits(running)
    assert (crash["nothing_lost"], crash["old_primary"]) == (proved, planned["new_primary"])
    shown_output = run_json("incident", "show", crash["number"], "--rto", "30s", *running.config)
    assert shown_output["causes"][0]["message"].startswith("PostgreSQL exited")
    assert sum(each["held"] for each in shown_output["impact"]["classes"]) == shown_output["impact"]["held"] > 0
    assert sum(part["ms"] for part in shown_output["phases"]) == pytest.approx(
        shown_output["history"]["serving_ms"], abs=2
    )
    assert any("holdfast lab drill run primary-crash" in g["command"] for g in shown_output["recommendations"])
    assert "RTO met" in shown_output["against_objectives"][0]
    assert run_json("config", "policy", "set", "objective_rpo_ms=0", *running.config)["ok"]
    text_output = holdfast("incident", "show", crash["number"], "--details", *running.config).stdout
    assert ("RPO met: no acknowledged commit was lost" if proved else "RPO unknown: ") in text_output
    assert re.search(r"by class\n  class +held .*\n  normal +\d", text_output)
    assert crash["summary"][0] in holdfast("incident", "show", *running.config).stdout
    steps = {s["step"]["letter"]: s for s in shown_output["steps"]}
    assert {steps[letter]["state"] for letter in "FAIV"} == {"done"}
    assert (steps["F"]["evidence"]["leader"], steps["V"]["evidence"]["nothing_lost"]) == (crash["new_primary"], proved)
    assert steps["R"]["state"] != "done"
    page, text = tmp_path / "incident.html", tmp_path / "incident.md"
    written = run_json("incident", "report", "--output", page, "--output", text, *running.config)
    assert written == {"incident": crash["number"], "html": str(page), "markdown": str(text)}
    assert all(crash["summary"][0] in file.read_text() for file in (page, text))
    shown = holdfast("incident", "show", "--details", *running.config).stdout
    assert "✓ R report            " in shown
    assert f"done: written by {describe_requester()}: {page}, {text}" in shown
    lines = holdfast("incident", "export", planned["number"], *running.config).stdout.splitlines()
    assert "switchover.started" in {json.loads(line)["kind"] for line in lines}
    assert_refused(holdfast("incident", "show", 99, *running.config), "incident 99 not found", "incident list")


def test_audit_events_record_author_and_origin(running: Running) -> None:
    running.wait_until_healthy()
    over_ssh = {"SSH_CONNECTION": "192.0.2.7 50123 192.0.2.1 22"}
    for limit in ("51", ""):
        change = ("config", "policy", "set", f"max_concurrent_statements={limit}", *running.config)
        assert holdfast(*change, environment=over_ssh).returncode == 0
    requester = {"author": describe_requester(), "address": "127.0.0.1", "origin": "192.0.2.7"}
    result = run_json("incident", "events", "--audit", "--last", 2, *running.config)
    assert [event["detail"] for event in result] == [
        {**requester, "changes": {"max_concurrent_statements": new}, "previous": {"max_concurrent_statements": old}}
        for old, new in ((None, 51), (51, None))
    ]
    shown_output = holdfast("incident", "events", "--audit", "--kind", "policy.*", "--last", 1, *running.config).stdout
    assert f"received a policy change by {describe_requester()}, from 192.0.2.7 (127.0.0.1)" in shown_output
    everything = run_json("incident", "events", *running.config)
    assert [e["timestamp"] for e in everything] == sorted(
        (e["timestamp"] for e in everything), key=lambda s: tuple(s.values())
    )
    assert {"n1", "n2", "n3", "commands"} <= {event["source"] for event in everything}
    assert (
        run_json("incident", "events", "--since", "2026-01-01", "--until", "2026-01-02T00:00Z", *running.config) == []
    )
    opened = run_json(
        "incident", "events", "--source", "n*", "--kind", "epoch.opened", "--since", "1d", *running.config
    )
    assert {event["kind"] for event in opened} == {"epoch.opened"}
    assert_refused(holdfast("incident", "events", "--since", "soon", *running.config), "--since", "'soon'")


def test_export_of_everything_has_the_same_events_in_both_formats(running: Running) -> None:
    lines = holdfast("incident", "export", "--everything", *running.config).stdout.splitlines()
    events = [json.loads(line) for line in lines]
    assert {"n1", "n2", "n3"} <= {event["source"] for event in events}
    later = run_json("incident", "export", "--everything", *running.config)
    assert [event for event in events if event not in later] == []


def test_lost_show_claims_proof_only_without_unreplicated_commits(running: Running) -> None:
    assert running.wait_until_healthy()["epoch"] > 1
    proved = not has_unreplicated_commits(running)
    result = run_json("incident", "lost", "show", *running.config, status=0 if proved else 1)
    assert (result["nothing_lost"], result["unreachable"]) == (proved, [])
    assert all("did not wait for the quorum" in doubt for doubt in result["doubts"])
    assert all(report["quorum_required"] for report in result["reports"])
    assert ("No acknowledged commit was lost" in holdfast("incident", "lost", "show", *running.config).stdout) is proved


SALVAGED = SalvageResult(True, 1, {"app.public.t": "rows/app.public.t.jsonl"}, (), 5, changes=CHANGES_FILE)
LOST = LostTransaction(
    7, Lsn(0x5000110), "2026-11-26 01:02:03.0 UTC", relations={"app.public.t": TupleCounts(updated=1)}
)
ROW = {
    "xid": 7,
    "committed_at": LOST.committed_at,
    "prepared_gid": None,
    "change": "update",
    "partition": None,
    "before": {"id": "1", "note": None},
    "after": {"id": "1", "note": "it's new"},
}


def test_lost_commands_show_salvaged_rows_and_script(running: Running, tmp_path: Path) -> None:
    """Place a report on the agent's disk, for an epoch that the event log does not cover."""
    running.wait_until_healthy()
    evidence = running.cluster.layout.node("n2") / "state" / "evidence" / "epoch-901-0000000c"
    (evidence / "rows").mkdir(parents=True)
    try:
        member, salvaged = Member("n2", "0000000c"), replace(SALVAGED, notes=("one row is missing",), is_complete=False)
        report = LostTransactionReport(
            member, 901, 900, Lsn(0x5000100), Lsn(0x5000200), str(evidence), (LOST,), salvage=salvaged
        )
        (evidence / "lost.json").write_bytes(report.to_json())
        (evidence / CHANGES_FILE).write_text("")
        (evidence / "rows" / "app.public.t.jsonl").write_text(json.dumps(ROW) + "\n")
        where = (*running.config, "--node", "n2", "--epoch", "901")
        shown = run_json("incident", "lost", "show", *running.config, status=1)
        assert shown["nothing_lost"] is False
        assert "n2 may have acknowledged 1 transaction that is not in epoch 901" in shown["doubts"]
        listed = shown["reports"][-1]
        assert (listed["node"], listed["proved_unacknowledged"], listed["rows"]["rows"]) == ("n2", False, 1)
        summary = holdfast("incident", "lost", "show", *running.config).stdout
        assert "rows: 1 changes in 1 tables extracted in 0.0 s\n  incomplete: one row is missing\n" in summary
        result = run_json("incident", "lost", "rows", *where)
        assert (result["is_complete"], result["rows"]) == (False, [{"table": "app.public.t", **ROW}])
        shown_output = holdfast("incident", "lost", "rows", *where, "--table", "app.public.t").stdout
        assert shown_output == """app.public.t  xid 7  update  (id '1', note NULL) -> (id '1', note "it's new")\n"""
        assert_refused(
            holdfast("incident", "lost", "rows", *where, "--table", "app.public.u"), "app.public.u", "app.public.t"
        )
        assert_refused(holdfast("incident", "lost", "sql", *running.config, "--epoch", "7"), "--node n2 --epoch 901")
        script = holdfast("incident", "lost", "sql", *where)
        assert script.stderr == "incomplete: one row is missing\n"
        assert "transaction 7: needs a decision" in script.stdout
        assert "incomplete: needs a decision: one row is missing" in script.stdout
        assert run_json("incident", "lost", "sql", *where)["sql"] == script.stdout
        running.write("reconciled")
        (ledger := tmp_path / "ledger.csv").write_text("text\nreconciled\nnever written\n")
        arguments = ("--ledger", ledger, "--table", "app.public.messages", "--key", "text")
        done = holdfast("incident", "lost", "reconcile", *arguments, *running.config)
        assert (done.returncode, "never written" in done.stdout, "reconciled" in done.stdout) == (1, True, False), done
        (evidence / CHANGES_FILE).unlink()
        assert_refused(holdfast("incident", "lost", "sql", *where), "could not read", "the host of n2")
    finally:
        shutil.rmtree(evidence)


@pytest.mark.parametrize(
    "command",
    [
        "check failover",
        "incident capture list",
        "check index list",
        "cluster procedure list",
        "incident outcome 3",
        "resume",
        "status slots",
        "switchover --dry-run",
    ],
)
def test_json_option_prints_only_json_on_stdout(running: Running, command: str) -> None:
    """Other tests of this module parse the JSON of further commands."""
    running.wait_until_healthy()
    done = holdfast(*command.split(), *running.config, "--json")
    assert done.returncode in (0, 1), done.stderr
    assert isinstance(json.loads(done.stdout), dict | list)


@pytest.mark.extended
def test_read_only_token_permits_exactly_the_commands_that_only_read(running: Running) -> None:
    running.wait_until_healthy()
    file = running.client_file.with_name("read-only.toml")
    shutil.copy(running.cluster.layout.secret_file("read-token"), file.parent)
    file.write_text(running.client_file.read_text().replace("api-token", "read-token"))
    for command in (
        "status",
        "check setup",
        "incident events",
        "check failover",
        "incident capture list",
        "check index list",
        "incident lost show",
    ):
        done = holdfast(*command.split(), "--config", file, "--json")
        assert (done.returncode in (0, 1), "Error" in done.stderr) == (True, False), (command, done.stderr)
        assert isinstance(json.loads(done.stdout), dict | list)
    for command in ("pause", "switchover", "cluster procedure forget restart"):
        assert_refused(holdfast(*command.split(), "--config", file), "needs the operator right")


def test_doctor_reaches_every_process(running: Running) -> None:
    running.wait_until_healthy()
    results = json.loads(holdfast("check", "setup", *running.config, "--json").stdout)["findings"]
    # The clocks are left out because their comparison needs prompt responses, and the rest describes the test's host.
    codes = "discovery", "agent", "proxy", "connection", "tls", "certificate_files", "certificate_expiry"
    assert {r["severity"] for r in results if r["code"] in codes} == {"passed"}, results
    assert not [result for result in results if result["code"] == "not_checked"]
    subjects = {(result["code"], result["subject"]) for result in results}
    for node in ("n1", "n2", "n3"):
        assert {("agent", node), ("connection", f"{node} PostgreSQL"), ("postgresql_programs", node)} <= subjects
    assert [r["severity"] for r in results if r["code"] == "holdfast_versions"] == ["passed"]
    assert len([r for r in results if r["code"] == "open_files" and r["severity"] != "unknown"]) >= 4


def test_variable_and_agent_file_select_the_same_cluster(running: Running) -> None:
    before = running.wait_until_healthy()
    for file in (running.client_file, running.cluster.layout.node_config("n2")):
        status = json.loads(holdfast("status", "--json", environment={"HOLDFAST_CONFIG": str(file)}).stdout)
        assert (status["primary"], status["metrics"]) == (before["primary"], before["metrics"])


@pytest.mark.extended
def test_one_agent_reveals_the_cluster_while_etcd_is_unreachable(running: Running) -> None:
    before = running.wait_until_healthy()
    file = running.client_file.with_name("without-etcd.toml")
    text = f'[dcs]\nendpoints = ["http://127.0.0.1:{free_port()}"]\n[api]\ntoken_file = "api-token"\n'
    file.write_text(text)
    assert_refused(holdfast("status", "--config", file), "could not find cluster main", "api.urls")
    file.write_text(f'{text}urls = ["{running.cluster.api_url("n3")}"]\n')
    status = run_json("status", "--config", file, status=1)
    assert (status["dcs_reachable"], status["metrics"]) == (False, before["metrics"])
    assert [node["name"] for node in status["nodes"]] == ["n1", "n2", "n3"]
    assert {event["source"] for event in run_json("incident", "events", "--config", file)} > {"n3"}


@pytest.mark.extended
def test_second_proxy_is_discovered_and_named_after_it_is_killed(running: Running) -> None:
    (first,) = running.wait_until_healthy()["proxies"]
    ports, text = running.cluster.file.ports, running.cluster.layout.proxy_config().read_text()
    for port in (ports.write, ports.read, ports.proxy_api):
        text = text.replace(f"_port = {port}\n", f"_port = {free_port()}\n")
    (file := running.root.parent / "second-proxy.toml").write_text(text)

    def list_responding() -> set[str]:
        return set(json.loads(holdfast("traffic", "ramp", "show", *running.config, "--json").stdout)["proxies"])

    for ending in (signal.SIGKILL, signal.SIGTERM):
        command = [sys.executable, "-m", "holdfast.cli", "run", "proxy", "--config", str(file)]
        with subprocess.Popen(command, cwd="/", stderr=subprocess.DEVNULL) as process:
            try:
                until(lambda: len(list_responding()) == 2, "both proxies respond", deadline_s=DEADLINE_S)
                (second,) = {proxy["name"] for proxy in running.wait_until_healthy()["proxies"]} - {first["name"]}
            finally:
                process.send_signal(ending)
        if ending is signal.SIGKILL:
            status = running.status()
            assert not status["healthy"]
            assert ("proxy_unavailable", f"proxy {second}") in [(f["code"], f["subject"]) for f in status["findings"]]
            assert second in run_json("traffic", "ramp", "show", *running.config, status=1)["unreachable"]
    assert running.wait_until_healthy()["proxies"] == [first]


def test_down_and_up_keep_primary_epoch_and_data(running: Running) -> None:
    running.write("before down")
    before = running.wait_until_healthy()
    done = holdfast("down", "--dir", running.root)
    assert done.returncode == 0
    assert processes_below(running.root) == []
    assert "stopped" in holdfast("status", "--dir", running.root).stdout
    assert run_json("up", "--dir", running.root)["started"] is True
    assert "before down" in running.read()
    after = running.wait_until_healthy()
    # Standbys stop first, so that the shutdown causes no failover.
    assert (after["primary"], after["epoch"]) == (before["primary"], before["epoch"])


@pytest.mark.extended
def test_changed_password_file_is_applied_to_role(running: Running) -> None:
    """Until the role has the new password, no standby can stream and the cluster cannot become healthy."""
    running.wait_until_healthy()
    assert holdfast("down", "--dir", running.root).returncode == 0
    running.cluster.layout.secret_file("replication").write_text("another one\n")
    assert run_json("up", "--dir", running.root)["started"] is True
    running.wait_until_healthy()


@pytest.mark.extended
def test_crashing_node_is_reported_while_others_serve(running: Running) -> None:
    before = running.wait_until_healthy()
    broken = next(node["name"] for node in before["nodes"] if node["name"] != before["primary"])
    assert holdfast("down", "--dir", running.root).returncode == 0
    settings = running.cluster.layout.data_dir(broken) / "postgresql.conf"
    original = settings.read_text()
    settings.write_text(f"{original}\nno_such_setting = on\n")
    log = running.cluster.layout.agent_log(broken)
    fragments = f"{broken}: keeps exiting (exit status 2): ", "no_such_setting", str(log)
    try:
        assert_refused(holdfast("up", "--dir", running.root), "the cluster is running without ", *fragments)
        running.write("without one node")
        (problem,) = running.status(local=True)["problems"]
        assert all(word in "{subject}: {message} {hint}".format(**problem) for word in fragments)
        assert broken in holdfast("status", "--dir", running.root).stdout
    finally:
        settings.write_text(original)
    running.wait_until_healthy()
    until(
        lambda: running.status(local=True)["problems"] == [],
        "the problem is cleared",
        deadline_s=DEADLINE_S,
    )


@pytest.mark.extended
async def test_cluster_handle_stops_supervisor_started_by_another_process(running: Running) -> None:
    running.wait_until_healthy()
    handle = LocalCluster.open(running.root)
    try:
        assert await handle.stop()
        handle.start()
        own = handle.read_supervisor_state
        until(lambda: own().is_alive, "its supervisor runs")
        assert holdfast("down", "--dir", running.root).returncode == 0
        assert holdfast("up", "--dir", running.root).returncode == 0
        assert await handle.stop()
        assert processes_below(running.root) == []
    finally:
        await handle.close()
    assert run_json("up", "--dir", running.root)["started"] is True
    running.wait_until_healthy()


@pytest.mark.extended
def test_up_recovers_cluster_after_all_processes_are_killed(running: Running) -> None:
    running.write("before the crash")
    running.wait_until_healthy()
    # etcd is spared: some versions lose their data when they are killed.
    spared = running.process("etcd")
    victims = [process for process in processes_below(running.root) if process != spared]
    for process in victims:
        process.send_signal(signal.SIGKILL)
    assert all(process.wait(DEADLINE_S) for process in victims)
    assert run_json("up", "--dir", running.root)["started"] is True
    running.wait_until_healthy()
    assert "before the crash" in running.read()
    assert running.process("etcd") == spared
