"""The region commands and their preflight, with two modelled regions."""

from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from holdfast.api.procedure.types import ProcedureKind, ProcedureRecord
from holdfast.core.model.archive import ArchiveFallbackReport, FallbackState
from holdfast.core.model.cluster_state import Region
from holdfast.core.model.errors import HoldfastError, RefusalCode
from holdfast.core.model.event import Event
from holdfast.core.model.findings import UNLOGGED_TABLES, Finding, Severity
from holdfast.core.model.host_facts import HOST_FACTS_PATH, HostFacts, PostgresFacts
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.region import REGION_PATH, RegionReport, RemoteRegion, build_standby_state
from holdfast.core.model.server_view import ServerStatus
from holdfast.features.cdc.types import SLOTS_PATH, SlotsReport, SlotStatus
from holdfast.features.region import operations
from holdfast.features.region.timeouts import RegionCommandTimeouts
from holdfast.features.region.types import CHECK_PATH, NodeCheck, RegionResult
from holdfast.proxy.routing.agent_token import AgentToken
from holdfast.system.file_status import path_exists
from holdfast_lab.memory_dcs import DcsFault
from tests.support.procedures.cluster import Body, ModelCluster, ModelNode, Reply, both, disconnect, refuse
from tests.support.procedures.interruption import Fault, Interruption, at_every_change, lasting, refused, simulated

WORK_S = 0.15
FEED = SlotStatus("feed", "app", "pgoutput", "streaming", None, Lsn(0), 0, 0, (), {})
EXHAUSTED = {"streaming": False, "archive_fallback": ArchiveFallbackReport(FallbackState.EXHAUSTED, check_age_ms=0)}


@pytest.fixture(autouse=True)
def _poll_less_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RegionCommandTimeouts, "poll_interval_ms", 500)


class ModelRegion(ModelCluster):
    """A region whose agents carry out each request within `WORK_S`, unless it is in ``ignored``."""

    other: ModelRegion

    def __init__(self, name: str, size: int = 2, *, is_created: bool = False) -> None:
        super().__init__(name, size, is_created=is_created)
        self.ignored: set[str] = set()
        self.proxy_status: Body = {"findings": [], "version": "0"}
        self.add_proxy("p1", lambda: self.proxy_status)
        self.routes |= {
            f"GET {REGION_PATH}": self._describe,
            f"POST {REGION_PATH}": self._request,
            f"GET {SLOTS_PATH}": lambda node, body: SlotsReport("n1", True, False, (), ()),
            f"POST {CHECK_PATH}": lambda node, body: NodeCheck({"api.token_file": body["salt"]}, ()),
            f"GET {HOST_FACTS_PATH}": lambda node, body: describe_host(17),
            "GET /lost": lambda node, body: [],
        }
        self.dcs.observers.append(lambda: self.later(WORK_S, self._confirm_streaming))

    @property
    def region(self) -> Region:
        assert self.state.region is not None
        return self.state.region

    def list_operations(self) -> list[str]:
        return [body["operation"] for _, path, body in self.requests if path == REGION_PATH]

    def set_region(self, **changes: Any) -> None:
        self.state = self.state.with_region(replace(self.region, **changes))

    def demote(self, **changes: Any) -> None:
        self.state = self.state.demote_region(replace(self.region, term=self.region.term + 1, **changes))
        for node in self.nodes.values():
            node.is_running = not self.region.is_fenced

    def take_over(self, skipped_terms: int = 0) -> None:
        region = replace(self.region, term=self.region.term + 1 + skipped_terms)
        self.state = self.state.promote_region(region, 3, self.state.committed)
        self.promote("n1")

    def stop_agents(self) -> None:
        for node in self.nodes.values():
            node.is_agent_up = False

    def _confirm_streaming(self) -> None:
        if (state := self.find_state()) and state.region and state.region.may_rewind and "stream" not in self.ignored:
            self.set_region(may_rewind=False, is_fenced=False)
            for node in self.nodes.values():
                node.is_running = True

    def _describe(self, node: ModelNode, body: Body) -> object:
        state = self.find_state()
        return (
            Reply(status=503) if state is None else RegionReport(RemoteRegion(state), node.name, ServerStatus.STANDBY)
        )

    def _request(self, node: ModelNode, body: Body) -> Reply:
        match None if body["dry_run"] or body["operation"] in self.ignored else body["operation"]:
            case "add":
                assert self.state.region is None
                self.state = self.state.with_region(
                    Region(0, 0, body["peer"], body["peer_id"], tuple(body["peer_urls"]))
                )
            case "remove":
                self.later(WORK_S, lambda: setattr(self, "state", self.state.with_region(None)))
            case "switchover":
                self.state = self.state.start_region_switchover(self.region)
                self.later(WORK_S, self.demote)
                self.later(2 * WORK_S, self.other.take_over)
            case "fence" if self.region.is_primary:
                assert body["term"] == self.region.term + 1
                self.demote(is_fenced=True)
            case "promote":
                assert body["fencing"] != "confirmed by its agents" or self.other.region.is_fenced
                self.take_over()
            case "rejoin":
                self.set_region(may_rewind=True)
                self.later(WORK_S, self._confirm_streaming)
        return Reply(f"{body['operation']}\n a step")

    async def run(self, command: Callable[..., Any], **options: Any) -> RegionResult:
        result: RegionResult = await command(self.client, self.show, **options)
        return result


Change = Callable[[ModelRegion, ModelRegion], object]
"""Changes the regions ``main`` and ``dr``."""


def describe_host(major: int) -> HostFacts:
    return HostFacts("0", 0, 0, 0, postgres=PostgresFacts("", 0, (major, 1)))


def create_regions(*, is_paired: bool = True, sizes: tuple[int, int] = (2, 2)) -> tuple[ModelRegion, ModelRegion]:
    home = ModelRegion("main", sizes[0], is_created=True)
    standby = ModelRegion("dr", sizes[1])
    home.connect_to(standby)
    home.other, standby.other = standby, home
    if is_paired:
        home.state = home.state.with_region(Region(0, 0, "dr", "dr-id", tuple(map(standby.url, standby.nodes))))
        standby.state = build_standby_state(home.state, tuple(map(home.url, home.nodes)), tuple(standby.nodes), ())
        standby.set_region(may_rewind=False)
    return home, standby


async def add(home: ModelRegion, standby: ModelRegion, *, dry_run: bool = False) -> RegionResult:
    return await operations.add_region(home.client, standby.client, home.show, dry_run=dry_run)


@at_every_change(Fault.KILLED, Fault.REFUSED)
async def test_interrupted_addition_is_completed(interruption: Interruption) -> None:
    home, standby = create_regions(is_paired=False)
    home.set_config({"work_mem": "8MB"})
    home.set_policy(drain_timeout_s=7, paused=True, nodes={"n1": {"zone": "a"}})
    standby.set_policy(nodes={"n1": {"zone": "b"}})
    await interruption.run(add(home, standby))
    before = home.state
    assert (await add(home, standby, dry_run=True)).warnings == ()
    assert home.state == before
    await add(home, standby)
    assert (home.region.peer_id, standby.region.peer_id) == (standby.state.cluster_id, "main-id")
    assert (standby.region.may_rewind, standby.config) == (False, home.config)
    policy = await standby.client.read_policy()
    assert (policy.drain_timeout_s, policy.paused, policy.get_zone("n1")) == (7, False, "b")


def set_route(region: ModelRegion, route: str, result: object) -> None:
    region.nodes["n2"].routes[route] = lambda node, body: result


def start_upgrade(home: ModelRegion, kind: ProcedureKind) -> None:
    home.dcs.store(home.keys.procedure(kind, ""), ProcedureRecord(kind, "", "", "", None).to_json())


def set_proxies(home: ModelRegion, *addresses: str) -> None:
    proxies = tuple(replace(home.client.topology.proxies[0], write_address=address) for address in addresses)
    home.client.topology = replace(home.client.topology, proxies=proxies)


@pytest.mark.parametrize(
    ("change", "sizes", "fact"),
    [
        (lambda h, s: start_upgrade(h, ProcedureKind.RESTART), (2, 2), None),
        (lambda h, s: start_upgrade(h, ProcedureKind.UPGRADE), (2, 2), "major upgrade"),
        (lambda h, s: s.create(), (2, 2), "already exists, with a copy of main"),
        (lambda h, s: None, (1, 2), "no standby of its own"),
        (lambda h, s: h.change_state(may_serve_alone=True), (2, 2), "no standby of its own"),
        (lambda h, s: None, (2, 1), "has one node"),
        (lambda h, s: h.set_policy(durability="degrading"), (2, 1), None),
        (lambda h, s: h.set_policy(synchronous_node_count=2), (3, 2), "synchronous_node_count"),
        (lambda h, s: h.set_policy(synchronous_node_count=2), (3, 3), None),
        (lambda h, s: s.nodes["n2"].report.update(system_identifier="sys"), (2, 2), "n2 of dr has a copy"),
        (lambda h, s: s.nodes["n2"].report.update(system_identifier="7"), (2, 2), "7 instead of sys"),
        (lambda h, s: h.nodes["n2"].report.update(version="9"), (2, 2), "n2: 9"),
        (lambda h, s: h.proxy_status.update(version="9"), (2, 2), "proxy p1: 9"),
        (lambda h, s: h.proxy_status.update(findings=[f.to_dict() for f in AgentToken().findings]), (2, 2), "relay"),
        (both(lambda h, s: h.hosts.pop(h.url("p1")), lambda h, s: h.hosts.pop(h.url("n2"))), (2, 2), None),
        (lambda h, s: set_proxies(h, "127.0.0.1:6432"), (2, 2), "loopback"),
        (lambda h, s: set_proxies(h), (2, 2), "no running proxy"),
        (lambda h, s: set_route(s, f"GET {HOST_FACTS_PATH}", describe_host(16)), (2, 2), "16 instead of 17"),
        (lambda h, s: set_route(s, f"GET {HOST_FACTS_PATH}", HostFacts("0", 0, 0, 0)), (2, 2), "None instead of 17"),
        (lambda h, s: set_route(s, f"POST {CHECK_PATH}", NodeCheck({"api.token_file": ""}, ())), (2, 2), "file of n2"),
        (
            lambda h, s: s.nodes["n2"].routes.update(
                {f"POST {CHECK_PATH}": lambda _, body: NodeCheck({"api.token_file": body["salt"]}, (body["proxies"],))}
            ),
            (2, 2),
            "connection to p1.main:6432",
        ),
        (
            lambda h, s: set_route(s, "POST /inventory/check", {"missing_extensions": ["x"], "problems": []}),
            (2, 2),
            '"x"',
        ),
        (lambda h, s: setattr(h, "hosts", {u: p for u, p in h.hosts.items() if ".dr" not in u}), (2, 2), "one CA"),
        (lambda h, s: h.change_state(region=Region(0, 0, "third", "", ())), (2, 2), "paired with third"),
    ],
)
@simulated
async def test_preflight_names_the_one_problem(change: Change, sizes: tuple[int, int], fact: str | None) -> None:
    home, standby = create_regions(is_paired=False, sizes=sizes)
    change(home, standby)
    if fact is None:
        assert (await add(home, standby, dry_run=True)).steps[:2] == ("add", "a step")
    else:
        with pytest.raises(HoldfastError) as refusal:
            await add(home, standby)
        assert [fact in line for line in str(refusal.value).splitlines()[1:]] == [True]
    assert home.list_operations() == []


@pytest.mark.parametrize(
    ("change", "duration_s", "fact"),
    [
        (lambda h, s: setattr(s.client, "name", "main"), 0, "both regions are named"),
        (lambda h, s: h.begin_failover(), 0, "no primary"),
        (lambda h, s: h.stop_agents(), 0, "no primary"),
        (lambda h, s: s.dcs.set_fault(DcsFault.REFUSED), 60, "etcd"),
        (lambda h, s: setattr(s.nodes["n2"], "is_agent_up", False), 60, "agent of n2"),
        (lambda h, s: h.ignored.add("add"), 0, "removed meanwhile"),
        (lambda h, s: s.dcs.observers.append(s.create), 0, "created meanwhile"),
    ],
)
@simulated
async def test_addition_fails_without_its_prerequisites(change: Change, duration_s: int, fact: str) -> None:
    home, standby = create_regions(is_paired=False)
    change(home, standby)
    with lasting(duration_s), refused(fact):
        await add(home, standby)


@simulated
async def test_addition_waits_for_every_node_that_has_responded_and_warns_of_asynchronous_replication() -> None:
    home, standby = create_regions(is_paired=False)
    home.set_num_sync(0)
    standby.nodes["n2"].report = {"streaming": False, "progress": "cloning 1 %"}
    home.later(2, setattr, standby.nodes["n2"], "is_agent_up", False)
    home.later(4, standby.add_host, "n2")
    with lasting(4):
        assert len((await add(home, standby)).warnings) == 1
    assert home.lines.count("n2 of dr: cloning 1 %") == 1


@pytest.mark.parametrize("is_run_on_standby", [False, True])
@at_every_change(Fault.KILLED, Fault.REFUSED)
async def test_interrupted_switchover_is_completed(interruption: Interruption, is_run_on_standby: bool) -> None:
    home, standby = create_regions()
    selected = standby if is_run_on_standby else home
    await interruption.run(selected.run(operations.switch_regions, target="dr"))
    await selected.run(operations.switch_regions, target="dr")
    assert (home.list_operations(), standby.list_operations()) == (["switchover"], [])
    assert (home.region.is_primary, standby.region.is_primary, standby.region.term) == (False, True, 1)


@simulated
async def test_switchover_follows_its_dry_run_and_names_what_is_lost() -> None:
    home, standby = create_regions()
    unlogged, other = (Finding(code, Severity.WARNING, code) for code in (UNLOGGED_TABLES, "disk_low"))
    home.nodes["n1"].report = {"findings": (unlogged, other), "dcs_connected": False}
    home.nodes["n1"].sessions = ("session 7",)
    home.routes[f"GET {SLOTS_PATH}"] = lambda node, body: SlotsReport("n1", True, False, (FEED,), ())
    with refused("feed", "--lose-slots"):
        await standby.run(operations.switch_regions, force=True)
    plan = await standby.run(operations.switch_regions, lose_slots=True, dry_run=True)
    assert (plan.steps, len(plan.warnings), plan.warnings[0]) == (("switchover", "a step"), 2, str(unlogged))
    assert (home.requests, standby.lines) == ([], [])
    result = await standby.run(operations.switch_regions, lose_slots=True)
    assert (result.warnings, result.fields) == ((*plan.warnings, "a step"), {"primary_region": "dr", "stall_ms": 500})
    assert [(node, body["force"], body["lose_slots"]) for node, _, body in home.requests] == [("n1", False, True)]
    assert standby.has_shown("n1: session 7")


def abort_switchover(home: ModelRegion, standby: ModelRegion) -> None:
    home.ignored.add("switchover")
    home.later(1, lambda: setattr(home, "state", home.state.with_switchover_target(None)))
    home.later(2, lambda: setattr(home, "state", home.state.with_switchover_target(None)))


def after_request(action: Change) -> Change:
    return both(
        lambda home, standby: home.ignored.add("switchover"), lambda home, standby: home.later(1, action, home, standby)
    )


@pytest.mark.parametrize(
    ("change", "target", "duration_s", "fact"),
    [
        (lambda h, s: None, "third", 0, "main and dr"),
        (lambda h, s: s.stop_agents(), None, 0, "dr does not respond"),
        (lambda h, s: s.change_state(cluster_id="another"), None, 0, "dr does not respond"),
        (lambda h, s: h.stop_agents(), None, 0, "no agent"),
        (lambda h, s: s.set_region(peer_id="another"), None, 0, "has removed this region"),
        (lambda h, s: h.change_state(region=None), None, 0, "no other region"),
        (lambda h, s: h.begin_failover(), None, 0, "main has no primary"),
        (lambda h, s: setattr(h, "state", h.state.start_region_switchover(h.region)), "main", 0, "in progress"),
        (lambda h, s: h.demote(), "main", 0, "in progress"),
        (lambda h, s: h.routes.update({f"POST {REGION_PATH}": refuse("dr lags")}), None, 0, "dr lags"),
        (lambda h, s: h.routes.update({f"POST {REGION_PATH}": disconnect}), None, 0, "n1 of main"),
        (
            lambda h, s: h.routes.update({f"POST {REGION_PATH}": refuse("too few nodes", code=RefusalCode.TRY_AGAIN)}),
            None,
            5,
            "too few nodes",
        ),
        (abort_switchover, None, 2, "was aborted"),
        (after_request(lambda h, s: h.demote(is_fenced=True)), None, 1, "may have been lost"),
        (after_request(lambda h, s: s.take_over(2)), None, 1, "may have been lost"),
    ],
)
@simulated
async def test_switchover_that_does_not_happen_is_an_error(
    change: Change, target: Any, duration_s: int, fact: str
) -> None:
    home, standby = create_regions()
    change(home, standby)
    with lasting(duration_s, 0.6), refused(fact):
        await home.run(operations.switch_regions, target=target)


@pytest.mark.parametrize(("code", "duration_s"), [(RefusalCode.TRY_AGAIN, 5), ("", 0)])
@simulated
async def test_request_is_repeated_only_after_a_transient_refusal(code: str, duration_s: int) -> None:
    home, _ = create_regions()
    home.routes[f"POST {REGION_PATH}"] = refuse("a reason", code=code)
    with lasting(duration_s, 0.6), refused("a reason"):
        await home.run(operations.switch_regions, target=None)


@simulated
async def test_agent_that_missed_the_removal_does_not_hide_it() -> None:
    home, _ = create_regions()
    set_route(home, f"GET {REGION_PATH}", RegionReport(RemoteRegion(home.state), "n2", ServerStatus.STANDBY))
    home.state = home.state.with_region(None)
    with refused("no other region"):
        await operations.read_regions(home.client)


def stop_primary(home: ModelRegion, standby: ModelRegion) -> None:
    home.nodes["n1"].is_running = False


def lose_primary(home: ModelRegion, standby: ModelRegion) -> None:
    home.nodes["n1"].is_agent_up = False


def keep_running(home: ModelRegion, standby: ModelRegion) -> None:
    stop_primary(home, standby)
    home.nodes["n2"].report["status"] = ServerStatus.UNRESPONSIVE


@at_every_change()
async def test_interrupted_promotion_is_completed(interruption: Interruption) -> None:
    home, standby = create_regions()
    stop_primary(home, standby)
    standby.nodes["n1"].report = dict(EXHAUSTED)
    await interruption.run(standby.run(operations.promote_region))
    await standby.run(operations.promote_region)
    assert (home.region.is_fenced, standby.region.is_primary, standby.region.term) == (True, True, 1)


@pytest.mark.parametrize(
    ("change", "options", "is_fenced", "expected"),
    [
        (stop_primary, {}, True, "confirmed by its agents"),
        (stop_primary, {"fencing_command": "true"}, True, "fencing command"),
        (stop_primary, {"fencing_command": "false"}, True, "the fencing command failed"),
        (lambda h, s: None, {}, False, "has a running primary"),
        (lambda h, s: None, {"fencing_command": "true"}, False, "has a running primary"),
        (lambda h, s: None, {"force": True}, True, "confirmed by its agents"),
        (lambda h, s: h.stop_agents(), {}, False, "main does not respond"),
        (lambda h, s: h.stop_agents(), {"force": True}, False, "forced"),
        (lambda h, s: h.stop_agents(), {"fencing_command": "true"}, False, "fencing command"),
        (lose_primary, {}, False, "last primary of main does not respond"),
        (lose_primary, {"force": True}, True, "forced"),
        (keep_running, {}, True, "has not confirmed"),
        (both(keep_running, lambda h, s: h.nodes["n2"].report.update(progress="syncing")), {}, True, "not confirmed"),
        (both(stop_primary, lambda h, s: h.ignored.add("fence")), {}, False, "has not confirmed"),
    ],
)
@simulated
async def test_promotion_needs_one_means_of_fencing(
    monkeypatch: pytest.MonkeyPatch, change: Change, options: Body, is_fenced: bool, expected: str
) -> None:
    run_command = AsyncMock(side_effect=lambda command, *_: Mock(ok=command[2] == "true"))
    monkeypatch.setattr(operations, "run_command", run_command)
    home, standby = create_regions()
    standby.nodes["n1"].report["dcs_connected"] = False
    change(home, standby)
    is_promoted = expected in ("confirmed by its agents", "fencing command", "forced")
    with nullcontext() if is_promoted else refused(expected):
        result = await standby.run(operations.promote_region, skip_archive=True, **options)
        assert (result.fields["fencing"], len(result.warnings)) == (expected, 1 + (expected == "forced"))
    assert [(node, body["fencing"]) for node, _, body in standby.requests] == [("n2", expected)] * is_promoted
    assert (home.region.is_fenced, run_command.called) == (is_fenced, "fencing command" in expected)


@simulated
async def test_dry_run_of_a_promotion_fences_nothing_and_a_replaced_region_stays_so(tmp_path: Path) -> None:
    home, standby = create_regions()
    stop_primary(home, standby)
    plan = await standby.run(operations.promote_region, fencing_command=f"touch {tmp_path}/fenced", dry_run=True)
    assert (plan.steps, plan.warnings) == (("fence main: fencing command", "promote", "a step"), ())
    assert (home.requests, standby.requests, path_exists(tmp_path / "fenced")) == ([], [], False)
    standby.take_over()
    with refused("replaced by dr"):
        await home.run(operations.promote_region)
    standby.nodes["n1"].report["observed_state"] = "promoted"
    standby.later(2, standby.nodes["n1"].report.clear)
    for dry_run in (True, False):
        with lasting(0 if dry_run else 2):
            assert "already" in (await standby.run(operations.promote_region, dry_run=dry_run)).message


@pytest.mark.parametrize(
    ("report", "advances", "duration_s", "fact"),
    [
        ({"archive_fallback": ArchiveFallbackReport(FallbackState.READY, error="no access")}, False, 0, "no access"),
        ({"streaming": False}, False, 30, "has not checked"),
        ({"streaming": True}, True, 30, "has not checked"),
        ({"streaming": False}, True, 40, None),
    ],
)
@simulated
async def test_archive_is_awaited_while_its_replay_advances(
    report: Body, advances: bool, duration_s: int, fact: Any
) -> None:
    home, standby = create_regions(sizes=(1, 1))
    stop_primary(home, standby)
    node = standby.nodes["n1"]
    node.report = dict(report)
    standby.later(20, node.report.update, {"replay_lsn": Lsn(1)} if advances else {})
    standby.later(40, node.report.update, EXHAUSTED)
    with lasting(duration_s), refused(fact, "--skip-archive") if fact else nullcontext():
        assert (await standby.run(operations.promote_region)).fields["promotion_ms"] == 40_000
    assert (home.region.is_fenced, sum("archived WAL" in line for line in standby.lines)) == (bool(duration_s),) * 2


@at_every_change()
async def test_interrupted_rejoin_is_completed(interruption: Interruption) -> None:
    home, standby = create_regions()
    standby.take_over()
    home.demote(is_fenced=True)
    assert (await home.run(operations.rejoin_region, dry_run=True)).steps == ("rejoin", "a step")
    await interruption.run(home.run(operations.rejoin_region))
    result = await home.run(operations.rejoin_region)
    assert (home.list_operations(), home.region.is_fenced) == (["rejoin"], False)
    assert (result.fields, result.warnings) == ({"lost_transactions": 0}, ())


@simulated
async def test_rejoin_needs_a_newer_primary_and_names_what_it_could_not_count() -> None:
    home, standby = create_regions()
    with refused("main is the primary region"):
        await home.run(operations.rejoin_region)
    stop_primary(home, standby)
    with refused("main has no primary"):
        await standby.run(operations.rejoin_region)
    standby.take_over()
    home.later(2, lambda: home.demote(is_fenced=True))
    for source, kind in (("n2", "rewind.failed"), ("n1", "region.rejoin_requested"), ("n1", "rewind.failed")):
        await home.dcs.append_event(Event(0, source, kind, 1))
    home.nodes["n2"].routes["GET /lost"] = disconnect
    with lasting(2):
        warnings = (await home.run(operations.rejoin_region)).warnings
    assert [" ".join(warning.split()[:3]) for warning in warnings] == ["n2 does not", "n1 was cloned"]


@pytest.mark.parametrize(
    ("change", "is_run_on_standby", "remaining", "needs_force"),
    [
        (lambda h, s: None, False, "main", False),
        (lambda h, s: None, True, "main", False),
        (lambda h, s: s.stop_agents(), False, "main", True),
        (lambda h, s: s.take_over(), False, "dr", True),
    ],
)
@simulated
async def test_removal_needs_force_unless_the_other_region_is_known_to_be_demoted(
    change: Change, is_run_on_standby: bool, remaining: str, needs_force: bool
) -> None:
    home, standby = create_regions()
    change(home, standby)
    selected = standby if is_run_on_standby else home
    plan = await selected.run(operations.remove_region, dry_run=True)
    assert (plan.steps, len(plan.warnings)) == (("remove", "a step"), needs_force)
    if needs_force:
        with refused("--force"):
            await selected.run(operations.remove_region)
    assert home.requests == standby.requests == []
    await selected.run(operations.remove_region, force=needs_force)
    assert [region.name for region in (home, standby) if region.state.region is None] == [remaining]


@pytest.mark.parametrize(
    ("name", "report", "expected"),
    [
        ("n1", {}, "relay, streaming"),
        ("n2", {}, "standby, streaming"),
        ("n1", EXHAUSTED, "standby, archive: exhausted"),
        ("n2", {"status": ServerStatus.ABSENT, "streaming": False, "alarm": "no space"}, "no data, no space"),
        ("n2", {"progress": "cloning", "streaming": False}, "cloning"),
    ],
)
@simulated
async def test_node_is_described_by_its_role_and_its_source_of_wal(name: str, report: Body, expected: str) -> None:
    _, standby = create_regions()
    standby.nodes[name].report = report
    view, _, _ = await operations.read_regions(standby.client)
    assert view.describe_node(name) == expected


@simulated
async def test_rejoin_counts_only_the_transactions_of_this_divergence(monkeypatch: pytest.MonkeyPatch) -> None:
    def build_report(epoch: int, evidence_dir: str, **fields: Any) -> Mock:
        transactions = [Mock(committed_at=evidence_dir)]
        fields = {"read_error": None, "salvage": Mock(notes=())} | fields
        return Mock(epoch=epoch, evidence_dir=evidence_dir, client_transactions=transactions, **fields)

    reports = [
        build_report(1, "earlier", read_error="old error"),
        build_report(1, "analyzed", read_error="torn page", salvage=None),
        build_report(3, "current", salvage=Mock(notes=("too large",))),
    ]
    monkeypatch.setattr(operations, "read_lost_reports", AsyncMock(return_value=(reports, [])))
    monkeypatch.setattr(operations, "drop_duplicate_reports", list)
    monkeypatch.setattr(operations, "find_failed_analyses", Mock(return_value=[]))
    home, standby = create_regions()
    standby.take_over()
    home.demote(is_fenced=True)
    await home.dcs.append_event(Event(0, "n1", "wal.analyzed", 1, None, {"evidence": "analyzed"}))
    result = await home.run(operations.rejoin_region)
    assert (result.fields, "from analyzed to current" in result.message) == ({"lost_transactions": 2}, True)
    assert [warning.rpartition(": ")[2] for warning in result.warnings] == ["torn page", "too large"]
