"""The core's commands that only read: the failover forecast, the event log, procedures and the manual."""

import json
from dataclasses import replace

import pytest

from holdfast.api.procedure.types import ProcedureKind, ProcedureRecord
from holdfast.cluster import failover_check
from holdfast.core.model.event import Event
from holdfast.core.model.region_health import RegionHealth, RegionRole
from holdfast.ha.failover_forecast import ClusterForecast, DurationEstimate, FailoverForecast, StandbyLossForecast
from tests.support.cli.cluster import START_MS, SimulatedCluster

SAFE = FailoverForecast("n2", "newest", 0, DurationEstimate(1500, "measured"), ())
BLOCKED = FailoverForecast(None, "alone", None, None, ("paused",))
TAKEOVER = "candidate n2 newest", "RPO no commit", "RTO 1,500 ms measured"
HEALTHY = ClusterForecast("n1", SAFE, ())


@pytest.mark.parametrize(
    ("forecast", "status", "lines"),
    [
        (replace(HEALTHY, durability_risks=("fsync",)), 0, ["If n1", *TAKEOVER, "risk fsync"]),
        (replace(HEALTHY, on_primary_loss=BLOCKED), 1, ["If n1", "no standby alone", "blocker paused"]),
        (replace(HEALTHY, untolerated=("h3",)), 1, ["h3", "If n1", *TAKEOVER]),
        (replace(HEALTHY, component_faults=("etcd",)), 0, ["holdfast status", "etcd", "If n1", *TAKEOVER]),
        (replace(HEALTHY, primary_failure="hung"), 0, ["n1 failed hung", *TAKEOVER]),
        (ClusterForecast(None, BLOCKED, ()), 1, ["alone", "paused"]),
        (
            ClusterForecast(
                "n1", SAFE, (StandbyLossForecast("n2", True, SAFE), StandbyLossForecast("n3", False, SAFE))
            ),
            0,
            ["If n1", *TAKEOVER, "n2 continue n1", *TAKEOVER, "n3 block n1", *TAKEOVER],
        ),
        (
            ClusterForecast("n1", replace(SAFE, rpo_bytes=4096, is_async=True, rto=None), ()),
            0,
            ["If n1", "candidate n2", "RPO 4,096 bytes", "RTO unknown"],
        ),
        (ClusterForecast("n1", replace(SAFE, rpo_bytes=None), ()), 0, ["...", "RPO unknown", "RTO"]),
        (
            replace(HEALTHY, region=RegionHealth(RegionRole.STANDBY, "home", 1, True, True, 10, 20, 300)),
            0,
            ["region home", "candidate n2", "RPO 300 ms", "RTO operator"],
        ),
    ],
)
def test_forecast_fails_unless_every_loss_is_tolerated(
    sim: SimulatedCluster, forecast: ClusterForecast, status: int, lines: list[str]
) -> None:
    sim.stub(failover_check, "read_forecast", forecast)
    sim.run("check failover", status).shows(*lines)


def test_forecast_names_the_slots_at_risk(sim: SimulatedCluster) -> None:
    sim.stub(failover_check, "read_forecast", HEALTHY)
    sim.stub(failover_check, "list_slots_at_risk", ["orders"])
    sim.run("check failover").shows("...", "slots", "orders")
    assert sim.run("check failover --json").json.items() >= {"primary": "n1", "slots_not_ready": ["orders"]}.items()


EVENTS = (
    Event(START_MS - 86_400_000, "n1", "test.day", 1),
    Event(START_MS - 3_600_000, "n2", "test.hour", 1, "some.rule"),
    Event(START_MS - 59_001, "n1", "audited", 1, detail={"author": "alice"}),
)


@pytest.mark.parametrize(
    ("options", "selected"),
    [
        ("--since 2d", "012"),
        ("--since 23h", "12"),
        ("--since 61min", "12"),
        ("--since 3599s", "2"),
        ("--since 23:00", "12"),
        ("--until 22:59", "0"),
        ("--until 0:01", "0"),
        ("--until 2025-12-31T23:00", "01"),
        ("--until 2025-12-31T23:00+01:00", "0"),
        ("--kind 'test.*' --source n1", "0"),
        ("--audit", "2"),
        ("--last 2", "12"),
    ],
)
def test_events_are_selected(sim: SimulatedCluster, options: str, selected: str) -> None:
    sim.add_events(*EVENTS)
    kinds = [event["kind"] for event in sim.run(f"incident events {options} --json").json]
    assert kinds == [EVENTS[int(index)].kind for index in selected]


def test_events_are_printed_in_utc_and_followed(sim: SimulatedCluster) -> None:
    sim.run("incident events").shows("No events")
    sim.refuses("incident events --since yesterday", "--since yesterday")
    sim.add_events(*EVENTS)
    lines = "2025-12-31 23:00:00.000 n2 test.hour some.rule", "2025-12-31 23:59:00.999 n1 audited !None"
    sim.run("incident events --last 2").shows(*lines)
    sim.run("incident events --last 2 --follow", 130, interrupt_s=1).shows(*lines)
    later = replace(EVENTS[0], at_ms=START_MS)
    sim.world.loop.call_later(0.5, sim.world.loop.create_task, sim.dcs.append_event(later))
    followed = sim.run("incident events --last 1 --follow --json", 130, interrupt_s=1).text
    assert [json.loads(line)["kind"] for line in followed.splitlines()] == ["audited", "test.day"]


def test_events_come_from_the_agents_while_the_dcs_is_down(sim: SimulatedCluster) -> None:
    sim.start()
    sim.get_agent("n2").event_log.record("test.kept", 1)
    sim.inject("dcs-down")
    sim.run("incident events --kind test.kept").shows("n2 test.kept", "DCS unavailable")


def test_procedure_is_listed_until_it_is_forgotten(sim: SimulatedCluster) -> None:
    sim.start()
    record = ProcedureRecord(ProcedureKind.MIGRATION, "shop", "v2.sql", "holdfast migrate run", None)
    sim.put(sim.keys.procedure(record.kind, record.name), record.to_json())
    sim.run("cluster procedure forget migration shop --dry-run").shows("migration would be forgotten")
    sim.run("cluster procedure list").shows("migration shop v2.sql interrupted holdfast migrate run")
    assert [status["name"] for status in sim.run("cluster procedure list --json").json["procedures"]] == ["shop"]
    result = sim.run("cluster procedure forget migration shop --json").json
    assert result.items() >= {"ok": True, "dry_run": False, "kind": "migration", "name": "shop"}.items()
    sim.run("cluster procedure list").shows("no procedure")


def test_import_of_an_earlier_release_is_listed_with_a_hint_instead_of_its_commands(sim: SimulatedCluster) -> None:
    sim.start()
    record = ProcedureRecord(ProcedureKind.IMPORT, "", "the import", "holdfast adopt cutover", "holdfast adopt abort")
    sim.put(sim.keys.procedure(record.kind, ""), record.to_json())
    listed = sim.run("cluster procedure list")
    listed.shows("the import interrupted holdfast manual admin/import")
    assert "adopt" not in listed.text + str(sim.run("cluster procedure list --json").json)
    sim.run("cluster procedure forget import").shows("forgotten holdfast_import")
    sim.run("cluster procedure list").shows("no procedure")


def test_manual_prints_a_page_or_a_section_with_its_subsections(sim: SimulatedCluster) -> None:
    pages = sim.run("manual --json").json["pages"]
    assert sim.run("manual").text.split() == pages
    page = sim.run("manual ../internals/simulator.md --json").json["text"]
    assert sim.run("manual 'docs/internals/simulator#the-simulator'").text == f"{page}\n"
    (section,) = (part for part in page.split("\n## ") if part.startswith("Running"))
    assert sim.run("manual 'simulator#running-the-simulator'").text == f"## {section}"
    for reference in ("nowhere", "simulator#nowhere", "regions"):
        sim.refuses(f"manual '{reference}'")
