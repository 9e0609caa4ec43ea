"""Commands that send requests to the agents, from their options to their effect on the cluster."""

from dataclasses import replace
from datetime import datetime

import pytest

from holdfast.api import proxy_status
from holdfast.api.proxy_status import ProxyResponse
from holdfast.cluster import components, dcs_rebuild
from holdfast.core.config.policy import DEFAULT_POLICY, Policy
from holdfast.core.model.cluster_state import ClusterState
from holdfast.core.model.drain import DrainOptions
from holdfast.core.model.quarantine import QuarantinedQuery, QuarantineState
from holdfast.core.model.ramp import RampAction, RampRequest
from holdfast.core.model.scheduled_switchover import PlannedSwitchover
from holdfast.core.model.topology import ProxyRecord
from tests.support.cli.cluster import START_MS, SimulatedCluster


def read_state(sim: SimulatedCluster) -> ClusterState:
    state = sim.world.dcs.read_cluster_state()
    assert state is not None
    return state


@pytest.mark.parametrize(
    "command",
    [
        "switchover --dry-run --at 10:00",
        "switchover --dry-run --cancel",
        "switchover --cancel --at 10:00",
        "switchover --cancel --to n2",
        "switchover --cancel --force",
        "switchover --cancel --lose-slots",
        "switchover --to n9 --dry-run",
        "failover --force",
        "cluster dcs rebuild",
        "config policy set durability",
        "config policy set =strict",
        "config policy set classes.batch=5",
        "node add n4 --proxy",
    ],
)
def test_invalid_request_is_refused_before_an_agent_is_asked(sim: SimulatedCluster, command: str) -> None:
    sim.refuses(command)


@pytest.mark.parametrize("command", ["failover --force --json", "cluster dcs rebuild --json"])
def test_json_output_allows_no_confirmation_on_a_terminal(sim: SimulatedCluster, command: str) -> None:
    sim.run(command, 2, answer="y").shows().warns("...", "--dry-run --yes")


def test_switchover_moves_the_primary_unless_it_is_a_dry_run(sim: SimulatedCluster) -> None:
    sim.start()
    plan = sim.run("switchover --to n3 --dry-run --json").json
    assert (plan["ok"], plan["dry_run"]) == (True, True)
    assert sim.run("switchover --to n3 --dry-run").text.splitlines() == [plan["message"], *plan["steps"]]
    sim.refuses("switchover --to n1 --dry-run", "n1", status=1)
    assert read_state(sim).epoch == 1

    sim.run("switchover --to n3").shows("switchover n3", "n3 primary epoch 2")
    sim.wait(2)
    result = sim.run("switchover --to n2 --json").json
    assert result | {"message": "", "duration_ms": 0} == {"ok": True, "message": "", "duration_ms": 0, "sessions": []}
    assert (read_state(sim).committed.leader.node, read_state(sim).epoch) == ("n2", 3)
    started = sim.list_events("switchover.started")
    assert [(e.source, e.detail["target"], e.is_audited) for e in started] == [("n1", "n3", True), ("n3", "n2", True)]


def test_switchover_is_scheduled_with_its_options_until_it_is_cancelled(sim: SimulatedCluster) -> None:
    sim.start()
    at = "2099-01-01T00:00:00+00:00"
    at_ms = round(1000 * datetime.fromisoformat(at).timestamp())
    options = "--to n2 --force --lose-slots --wait-timeout 5 --drain-timeout 7 --terminate-sessions"
    sim.run(f"switchover --at {at} {options}").shows(f"scheduled {at}")
    planned = PlannedSwitchover("n2", at_ms, True, True, DrainOptions(5, 7, True))
    assert sim.get(sim.keys.planned_switchover) == planned.to_json()
    assert sim.run(f"switchover --at {at} --json").json.items() >= {"ok": True, "at": at}.items()
    assert sim.get(sim.keys.planned_switchover) == PlannedSwitchover(None, at_ms).to_json()

    sim.run("switchover --cancel").shows("cancelled")
    assert sim.get(sim.keys.planned_switchover) is None
    sim.refuses("switchover --cancel", status=1)
    assert [event.detail["target"] for event in sim.list_events("switchover.scheduled")] == ["n2", "any"]
    assert len(sim.list_events("switchover.unscheduled")) == 1


def test_failover_waits_for_the_operators_approval(sim: SimulatedCluster) -> None:
    sim.start()
    sim.refuses("failover approve", "automatic", status=1)
    sim.run("config policy set promotion=approved")
    sim.refuses("failover approve", "n1", status=1)
    sim.inject("crash-host n1")
    sim.wait(5)
    assert read_state(sim).epoch == 1
    sim.run("failover approve").shows("approved n1 epoch 1")
    sim.wait(2)
    assert (read_state(sim).epoch, read_state(sim).leader is not None) == (2, True)
    assert [event.epoch for event in sim.list_events("failover.approved")] == [1]


def test_manual_failover_needs_no_approval(sim: SimulatedCluster) -> None:
    sim.start()
    sim.run("config policy set promotion=approved")
    sim.inject("crash-host n1")
    sim.wait(5)
    plan = sim.run("failover --dry-run --json").json
    assert plan | {"steps": []} == {
        "ok": True,
        "dry_run": True,
        "forced": False,
        "steps": [],
        "risks": [],
        "primary": None,
        "epoch": None,
    }
    sim.run("failover --dry-run").shows("", *(str(n + 1) for n in range(len(plan["steps"]))), "Nothing")
    assert read_state(sim).epoch == 1
    sim.run("failover --to n3").shows("...", "n3 primary writes")
    assert read_state(sim).committed.leader.node == "n3"


def test_forced_failover_states_its_risks_and_needs_a_confirmation(sim: SimulatedCluster) -> None:
    sim.start()
    sim.inject("crash-host n1")
    sim.inject("crash-host n2")
    sim.wait(4)
    plan = sim.run("failover --force --dry-run --json").json
    assert (plan["forced"], plan["primary"], plan["epoch"]) == (True, "n3", None)
    sim.run("failover --force", 1, answer="n").shows("...", *["RISK"] * len(plan["risks"]), "y/N")
    assert read_state(sim).epoch == 1
    sim.world.checks.on_cluster_state_changed = lambda *_: None  # type: ignore[method-assign]  # commits may be lost
    sim.run("failover --force", answer="y").shows("...", "n3 primary writes", "holdfast node add")
    again = sim.run("failover --force --yes --json").json
    assert (again["primary"], again["epoch"], again["steps"]) == ("n3", read_state(sim).epoch, [])
    sim.run("failover --force", answer="n").shows("...", "n3 holdfast switchover", "n3 primary writes", "node add")


@pytest.mark.parametrize("options", ["--yes --json", ""])
def test_lost_cluster_state_is_rebuilt_only_with_consent(sim: SimulatedCluster, options: str) -> None:
    sim.start()
    sim.stub(dcs_rebuild, "_fetch_policy_copies", ([], []))
    sim.call(sim.dcs.delete(sim.keys.cluster_state))
    sim.wait(1)
    plan = sim.run("cluster dcs rebuild --dry-run --json").json
    assert (plan["done"], plan["newest_wal_node"], len(plan["risks"])) == (False, "n1", 1)  # no copy of the policy
    sim.run("cluster dcs rebuild --dry-run").shows(*[""] * len(plan["reasons"]), "...", "--dry-run")
    sim.run("cluster dcs rebuild --dry-run --ignore n3").shows("...", "RISK n3", "...")
    sim.run("cluster dcs rebuild", 1, answer="n")
    assert sim.get(sim.keys.cluster_state) is None
    done = sim.run(f"cluster dcs rebuild {options}", answer="y")
    if options:
        assert (done.json["done"], done.json["epoch"]) == (True, plan["epoch"])
    else:
        done.shows("...", f"opened epoch {plan['epoch']}", "...", "primary writes")
    assert (read_state(sim).epoch, read_state(sim).leader is not None) == (plan["epoch"], True)


def test_node_is_reinitialized_unless_it_is_a_dry_run(sim: SimulatedCluster) -> None:
    sim.start()
    sim.refuses("node remove n1 --dry-run", "n1 primary", status=1)
    plan = sim.run("node reinit n3 --dry-run --json").json
    assert (plan["ok"], plan["dry_run"]) == (True, True)
    sim.run("node reinit n3 --dry-run").shows("n3", *(str(n + 1) for n in range(len(plan["steps"]))))
    assert sim.list_events("membership.requested") == []
    assert sim.run("node reinit n3 --no-wait --json").json["ok"]
    assert read_state(sim).node_change is not None
    sim.run("node reinit n3").shows("...", "n3 streams n1 quorum")


def test_proxy_is_removed_without_its_node(sim: SimulatedCluster) -> None:
    arguments = sim.stub(components, "remove_proxy", "removed")
    assert sim.run("node remove h1 --proxy --json").json == {"ok": True, "dry_run": False, "message": "removed"}
    sim.run("node remove h2 --proxy --dry-run").shows("removed")
    assert (arguments["host"], arguments["dry_run"]) == ("h2", True)


def test_policy_is_changed_shown_and_reset(sim: SimulatedCluster) -> None:
    sim.start()
    changes = "n3.priority=7 n3.readable=false game_day_faults=crash,switchover classes.background.users=a,b"
    sim.run(f"config policy set {changes} classes.background.weight=3").shows("changed")
    policy = sim.run("config policy show --json").json
    assert policy["nodes"]["n3"].items() >= {"priority": 7, "readable": False}.items()
    assert policy["classes"]["background"].items() >= {"users": ["a", "b"], "weight": 3}.items()
    rows = {line.split()[0]: line.split()[1:] for line in sim.run("config policy show").text.splitlines()}
    names = "durability", "paused", "game_day_faults", "game_day_schedule", "n3.priority", "n3.readable"
    assert [rows[name][0] for name in names] == ["strict", "false", "crash,switchover", "-", "7", "false"]
    assert "weight=3" in rows["classes.background"]
    assert not any(cell.endswith("=[]") for cell in rows["classes.background"])
    assert rows.keys() & Policy.model_fields.keys() == Policy.model_fields.keys() - {"nodes", "classes", "format"}

    sim.refuses("config policy set synchronous_node_count=3", "synchronous_node_count", status=1)
    assert sim.run("config policy set classes.background= game_day_faults= --json").json["ok"]
    assert sim.world.dcs.read_policy().model_copy(update={"nodes": {}}) == DEFAULT_POLICY
    assert sim.list_events("policy.changed")[-1].detail["previous"] == {
        "classes": {"background": policy["classes"]["background"]},
        "game_day_faults": ["crash", "switchover"],
    }


def test_pause_and_resume_can_be_repeated(sim: SimulatedCluster) -> None:
    sim.start()
    for command, is_paused, facts in (
        ("pause", True, "now paused holdfast resume"),
        ("pause", True, "already paused holdfast resume"),
        ("resume", False, "now running"),
        ("resume", False, "already running"),
    ):
        sim.run(command).shows(facts)
        assert sim.world.dcs.read_policy().paused is is_paused
    assert [event.detail["changes"] for event in sim.list_events("policy.changed")] == [
        {"paused": True},
        {"paused": False},
    ]


def test_ramp_actions_reach_the_proxies_through_the_dcs(sim: SimulatedCluster) -> None:
    sim.start()
    for action in RampAction:
        sim.run(f"traffic ramp {action}").shows(f"{action} epoch 1")
        assert sim.get(sim.keys.ramp_request) == RampRequest(1, action).to_json()
    assert [event.detail["action"] for event in sim.list_events("ramp.requested")] == list(RampAction)


def test_ramp_is_shown_for_each_proxy_and_port(sim: SimulatedCluster) -> None:
    idle: dict[str, object] = {"limit": None, "in_flight": 1, "waiting": 2, "baseline": 30, "ramp": None, "classes": {}}
    ramp = {"held": False, "since_ms": 90_000, "window_s": 300, "percent": 25, "limit": 8, "epoch": 4}
    loaded = ramp | {"held": True, "min_duration_s": 120, "extra_slots": 5, "saturation_signals": ["io_wait_percent"]}
    loaded["server"] = {"sync_wait_ms": 17.0, "io_wait_percent": 60.0, "cache_miss_percent": None}
    queue = {"in_flight": 11, "waiting": 12, "refused": 14}
    ports = {
        "idle": idle,
        "read": idle | {"limit": 8, "ramp": ramp, "classes": {"normal": queue}},
        "write": idle | {"ramp": loaded, "classes": {"batch": queue | {"over_quota": 13}}},
        "shed": idle | {"shed": {"classes": ["batch"], "since_ms": 5000, "min_duration_s": 9}},
    }
    running = ProxyResponse(ProxyRecord("p1", "", "", None), {"admission": ports})  # type: ignore[arg-type]
    sim.stub(proxy_status, "query_proxies", [running])
    sim.run("traffic ramp show").warns().shows(
        *("proxy p1", "idle no limit 1 2 30"),
        *("read limit 8", "epoch 4 25 % 8 90.0 s 300 s !HELD", "normal 11 12 14 !quota"),
        *("write", "1 min 30 s 2 min HELD", "raised 5", "load 17 ms 60 % !cache", "io wait", "batch 11 12 13 quota 14"),
        *("shed", "shedding batch 5.00 s 9.00 s"),
    )
    sim.stub(proxy_status, "query_proxies", [running, ProxyResponse(replace(running.proxy, name="p2"), None, "is off")])
    assert sim.run("traffic ramp show --json", 1).json == {"proxies": {"p1": ports}, "unreachable": ["p2"]}
    sim.run("traffic ramp show", 1).warns("p2 off")
    sim.stub(proxy_status, "query_proxies", [])
    sim.refuses("traffic ramp show", "no proxy", status=1)


def test_quarantined_statements_are_listed_kept_and_released(sim: SimulatedCluster) -> None:
    sim.start()
    sim.run("traffic quarantine list").shows("no statements")
    old = QuarantinedQuery("a1", "select ?", (2, 3), QuarantineState.PROBATION, "of.another.version", 4, 50, START_MS)
    new = replace(old, id="b2", at_ms=START_MS + 1000, evidence="SIGSEGV", logins=(("app", "shop"),))
    for query in (old, new):
        sim.put(sim.keys.quarantined_queries + query.id, query.to_json())
    since = f"{datetime.fromtimestamp(START_MS / 1000).astimezone():%Y-%m-%d %H:%M:%S}"
    sim.run("traffic quarantine list").shows(
        *("b2 probation select ?", "of.another.version", "epoch 2 3 4 50 ms", "app shop", "SIGSEGV"),
        *(f"a1 probation {since}", "of.another.version", "epoch 2 3"),
    )
    sim.run("traffic quarantine keep a1").shows("a1 holdfast traffic quarantine release a1")
    sim.run("traffic quarantine release b2").shows("b2 released")
    sim.refuses("traffic quarantine release c3", "c3", status=1)
    states = {query["id"]: query["state"] for query in sim.run("traffic quarantine list --json").json}
    assert states == {"a1": "refused", "b2": "released"}
    reviews = [(e.epoch, e.detail["query"], e.detail["decision"]) for e in sim.list_events("quarantine.reviewed")]
    assert reviews == [(3, "a1", "keep"), (3, "b2", "release")]
