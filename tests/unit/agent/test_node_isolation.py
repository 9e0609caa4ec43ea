"""A former primary's isolation of its own server (docs/admin/isolation.md), on the simulated clock."""

import asyncio
from dataclasses import replace
from itertools import pairwise
from pathlib import Path

import pytest

from holdfast.agent.fencing import firewall, isolation
from holdfast.agent.fencing.firewall import Firewall
from holdfast.agent.fencing.isolation import NodeIsolation
from holdfast.core.config.settings import IsolationSettings, NodeSettings
from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError, PostgresError
from holdfast.core.model.isolation import IsolationRecord
from holdfast.core.model.server_view import ServerStatus
from holdfast.ha.observation import ClusterStateProblem, Observation
from holdfast.system import helper_client
from holdfast.system.clock import monotonic_ms
from holdfast.system.commands import CommandResult
from tests.support.agent.context import FakeAgent, fake, returning
from tests.support.ha import builders as b
from tests.support.ha.builders import N1, N2, N3, TIMEOUTS, observation
from tests.support.simulated_time import in_simulated_time

SERVING = b.make_state().open_epoch().with_candidate(N2).with_leader(N2, b.any_of(1, N1, N3))
LEADING = observation(N1, server=b.primary(1, 100))
IN_QUORUM = observation(N1, server=b.STOPPED, cluster_state=SERVING, promised_epoch=2, leader_address="n2:1")
REMOVED = replace(IN_QUORUM, cluster_state=SERVING.with_quorum(b.any_of(1, N3)))
ELECTING = replace(IN_QUORUM, cluster_state=SERVING.open_epoch())
NEW_PRIMARY = b.peer(N2, status=ServerStatus.PRIMARY, position=b.at(2, 200), promised_epoch=2, cluster_epoch=2)
REJOINED = replace(IN_QUORUM, server=b.standby(2, 100, "n2:1"), peers={"n2": NEW_PRIMARY})
BOTH = {"pg_hba", "nftables"}


def configure(**options: object) -> NodeSettings:
    return FakeAgent().settings.model_copy(update={"isolation": IsolationSettings.model_validate(options)})


class Host:
    """The rules and the disk of n1, which outlast its agents. An operation that is in ``faults`` raises its error."""

    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.path = directory / "isolation.json"
        self.active: set[str] = set()
        self.faults: dict[str, Exception] = {}
        self.calls_ms: dict[str, list[int]] = {"pg_hba": [], "nftables": [], "disk": []}
        self.has_crashed_as_primary: object = False
        self._hba: object = None
        disk = fake(call=returning(lambda purpose, function, timeout_ms: self._attempt("disk") or function()))
        monkeypatch.setattr(Firewall, "check", lambda _: None)
        monkeypatch.setattr(Firewall, "enable", returning(lambda _: self._apply("nftables", is_active=True)))
        monkeypatch.setattr(Firewall, "disable", returning(lambda _: self._apply("nftables", is_active=False)))
        monkeypatch.setattr(isolation, "DiskExecutor", lambda: disk)
        monkeypatch.setattr(asyncio, "to_thread", returning(lambda function, path: function(path)))

    def _attempt(self, name: str) -> Exception | None:
        self.calls_ms[name].append(monotonic_ms())
        return self.faults.get(name)

    def _apply(self, name: str, *, is_active: bool) -> Exception | None:
        if (error := self._attempt(name)) is None:
            self.active = self.active | {name} if is_active else self.active - {name}
        return error

    def set_isolation(self, hba_rules: object) -> None:
        self._hba = hba_rules

    async def apply_isolation(self) -> None:
        if error := self._apply("pg_hba", is_active=self._hba is not None):
            raise error

    async def is_crashed_primary(self) -> bool:
        if isinstance(self.has_crashed_as_primary, Exception):
            raise self.has_crashed_as_primary
        return await asyncio.sleep(600 if self.has_crashed_as_primary is None else 0, bool(self.has_crashed_as_primary))

    async def start(self, **options: object) -> NodeIsolation:
        self.agent = FakeAgent()
        settings = configure(**{"nftables": True, **options})
        node = settings.node.model_copy(update={"state_dir": self.path.parent})
        settings = settings.model_copy(update={"node": node})
        self._hba = None
        self.isolation = NodeIsolation(settings, self, self.agent.dcs, self.agent.event_log, lambda: None)
        await self.isolation.prepare()
        return self.isolation

    async def observe(self, *observations: Observation, duration_s: float = 1) -> set[str]:
        """Show each observation four times a second, and return the methods that are then active."""
        for o in observations:
            for _ in range(int(4 * duration_s)):
                self.isolation.observe(replace(o, now_ms=monotonic_ms()))
                await asyncio.sleep(0.25)
        return self.active

    def read_record(self) -> IsolationRecord | None:
        return IsolationRecord.from_json(self.path.read_bytes()) if self.path.exists() else None

    def list_events(self, kind: str, *fields: str) -> list[tuple[object, ...]]:
        return [tuple(event[name] for name in fields) for event in self.agent.list_events(f"isolation.{kind}")]


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Host:
    return Host(tmp_path, monkeypatch)


@in_simulated_time
async def test_isolation_tightens_when_the_node_leaves_the_quorum_and_ends_when_it_rejoins(host: Host) -> None:
    node = await host.start()
    record = IsolationRecord(2, ("pg_hba", "nftables"))
    steps: list[tuple[Observation, set[str], IsolationRecord | None]] = [
        (LEADING, set(), None),
        (IN_QUORUM, {"pg_hba"}, record),
        (REMOVED, BOTH, record),
        (replace(REJOINED, state_problem=ClusterStateProblem.FOREIGN), BOTH, record),
        (replace(IN_QUORUM, policy=b.PAUSED), BOTH, record),
        (REJOINED, set(), None),
        (IN_QUORUM, set(), None),
    ]
    for o, methods, stored in steps:
        assert (await host.observe(o), host.read_record(), node.blocks_clients) == (methods, stored, bool(methods))
        assert {word for word in (*BOTH, "n2") if word in (node.description or "")} == (methods and {"n2", *methods})
    assert host.list_events("started", "measures", "blocked", "resumed") == [
        ("pg_hba", "clients", False),
        ("nftables", "clients and peers", False),
    ]
    assert host.list_events("lifted", "measures", "duration_ms") == [("pg_hba, nftables", 4000)]
    assert host.calls_ms == {"pg_hba": [0, 1000, 5000], "nftables": [0, 2000, 5000], "disk": [1000, 5000]}


@pytest.mark.parametrize(
    ("options", "has_crashed", "methods"),
    [
        ({}, True, BOTH),
        ({"nftables": False}, True, {"pg_hba"}),
        ({"enabled": False}, True, set()),
        ({}, False, set()),
        *(({}, error, set()) for error in (PostgresError(), HostEnvironmentError(), OSError(), None)),
    ],
)
@in_simulated_time
async def test_new_agent_isolates_only_a_server_that_is_known_to_have_been_the_primary(
    host: Host, options: dict[str, bool], has_crashed: object, methods: set[str]
) -> None:
    host.has_crashed_as_primary = has_crashed
    await host.start(**options)
    assert monotonic_ms() == (TIMEOUTS.agent_statement_timeout_ms if has_crashed is None else 0)
    assert await host.observe(REMOVED) == methods
    assert bool(host.calls_ms["nftables"]) is all(options.values())


@in_simulated_time
async def test_failover_opens_the_firewall_and_leaves_pg_hba_to_the_next_reload(host: Host) -> None:
    node = await host.start()
    assert await host.observe(LEADING, REMOVED, ELECTING) == {"pg_hba"}
    assert node.blocks_clients
    assert host.read_record() is not None
    assert await host.observe(REMOVED) == BOTH


@in_simulated_time
async def test_firewall_is_renewed_without_another_event(host: Host) -> None:
    await host.start()
    await host.observe(LEADING)
    await host.observe(REMOVED, duration_s=11)
    await host.observe(REJOINED, duration_s=11)
    assert host.calls_ms["nftables"] == [0, 1000, 1000 + TIMEOUTS.firewall_renewal_interval_ms, 12_000]
    assert host.calls_ms["pg_hba"] == [0, 1000, 12_000]
    assert len(host.list_events("started")) == 1


@pytest.mark.parametrize("damage", ["", "content", "directory"])
@in_simulated_time
async def test_restarted_agent_resumes_the_isolation_even_if_its_record_is_unreadable(host: Host, damage: str) -> None:
    node = await host.start()
    await host.observe(LEADING, REMOVED)
    await node.close()
    assert host.active == {"pg_hba"}
    if damage == "content":
        host.path.write_text("{")
    elif damage:
        host.path.unlink()
        host.path.mkdir()
    node = await host.start()
    await host.apply_isolation()  # as a start of the server does
    assert (node.blocks_clients, host.active) == (True, {"pg_hba"})
    assert await host.observe(REMOVED) == BOTH
    assert host.list_events("started", "measures", "resumed") == [("pg_hba, nftables", True)]
    assert host.calls_ms["nftables"] == [0, 1000, 2000, 2000]


@pytest.mark.parametrize("had_firewall", [False, True])
@in_simulated_time
async def test_agent_with_isolation_disabled_removes_what_its_predecessor_left(host: Host, had_firewall: bool) -> None:
    await host.start(nftables=had_firewall)
    await host.observe(LEADING, REMOVED)
    await host.start(enabled=False)
    assert (await host.observe(REMOVED), host.read_record()) == (set(), None)
    assert bool(host.calls_ms["nftables"]) is had_firewall
    assert host.list_events("lifted", "measures", "duration_ms") == [("pg_hba", None)]


@pytest.mark.parametrize("is_lifting", [False, True])
@pytest.mark.parametrize(
    ("name", "error"),
    [
        ("pg_hba", PostgresError("fault")),
        ("pg_hba", OSError("fault")),
        ("nftables", HostEnvironmentError("fault")),
        ("disk", PostgresError("fault")),
        ("disk", OSError("fault")),
    ],
)
@in_simulated_time
async def test_failed_step_is_repeated_after_growing_pauses_and_holds_up_no_other(
    host: Host, name: str, error: Exception, is_lifting: bool
) -> None:
    node = await host.start()
    await host.observe(LEADING, REMOVED if is_lifting else LEADING)
    goal = REJOINED if is_lifting else REMOVED
    host.faults[name] = error
    host.calls_ms[name].clear()
    assert await host.observe(goal, duration_s=26) == (BOTH & {name} if is_lifting else BOTH - {name})
    pauses_ms = [later - earlier for earlier, later in pairwise(host.calls_ms[name])]
    assert pauses_ms == [250, 500, 1000, 2000, 4000, 8000, 10_000]
    reported = [] if name == "disk" else [(name, "lift" if is_lifting else "begin", "fault")]
    assert host.list_events("failed", "measure", "operation", "reason") == reported
    assert ("fault" in (node.description or "")) is bool(reported)
    host.faults.clear()
    assert await host.observe(goal, duration_s=10) == (set() if is_lifting else BOTH)
    assert (host.read_record() is None, "fault" in (node.description or "")) == (is_lifting, False)


@in_simulated_time
async def test_single_failure_is_not_reported_and_delays_no_change_of_the_level(host: Host) -> None:
    node = await host.start()
    await host.observe(LEADING)
    host.faults["pg_hba"] = PostgresError("starting up")
    await host.observe(IN_QUORUM, duration_s=0.25)
    assert (node.blocks_clients, node.description, host.list_events("failed")) == (True, None, [])
    await host.observe(IN_QUORUM, duration_s=5)
    assert "starting up" in (node.description or "")
    host.faults.clear()
    assert await host.observe(REMOVED, duration_s=0.25) == BOTH


@in_simulated_time
async def test_failure_to_remove_rules_as_a_precaution_does_not_isolate_the_node(host: Host) -> None:
    host.faults["nftables"] = HostEnvironmentError("no helper")
    node = await host.start()
    await host.observe(LEADING)
    assert (node.blocks_clients, node.description) == (False, None)
    await node.close()
    assert host.calls_ms["nftables"] == [0, 250, 750, 1000]


@pytest.mark.parametrize(
    ("has_capability", "helper", "runners"),
    [
        (True, "absent", ["nft", "nft"]),
        (False, "running", ["helper", "helper"]),
        (False, "stopped", ["helper"]),
        (False, "absent", None),
    ],
)
@in_simulated_time
async def test_firewall_uses_the_helper_only_without_the_capability(
    monkeypatch: pytest.MonkeyPatch, has_capability: bool, helper: str, runners: list[str] | None
) -> None:
    calls: list[tuple[str, bool]] = []

    async def run_nft(command: list[str], *options: object) -> CommandResult:
        calls.append(("nft", "5432" in command[1]))
        return CommandResult(True, "")

    ask = returning(lambda request, timeout_s: calls.append(("helper", "5432" in str(request))))
    monkeypatch.setattr(firewall, "_find_nft", lambda: "nft")
    monkeypatch.setattr(firewall, "has_net_admin_capability", lambda: has_capability)
    monkeypatch.setattr(firewall, "path_exists", lambda path: helper != "absent")
    monkeypatch.setattr(firewall, "run_command", run_nft)
    monkeypatch.setattr(helper_client, "is_stopped", lambda: helper != "running")
    monkeypatch.setattr(helper_client, "ask_helper", ask)
    table = Firewall(configure(nftables=True))
    if runners is None:
        with pytest.raises(ConfigurationError, match="CAP_NET_ADMIN"):
            table.check()
        return
    table.check()
    await table.enable()
    await table.disable()
    assert calls == list(zip(runners, (True, False), strict=False))


@pytest.mark.parametrize("program", [None, "nft"])
@in_simulated_time
async def test_missing_or_failing_nft_is_an_error(monkeypatch: pytest.MonkeyPatch, program: str | None) -> None:
    monkeypatch.setattr(firewall, "_find_nft", lambda: program)
    monkeypatch.setattr(firewall, "has_net_admin_capability", lambda: True)
    monkeypatch.setattr(firewall, "run_command", returning(lambda *_: CommandResult(program is None, "")))
    table = Firewall(configure(nftables=True))
    with pytest.raises(HostEnvironmentError):
        await table.enable()
    if program is None:
        await table.disable()  # there can be no table


@pytest.mark.parametrize(
    ("addresses", "match"),
    [(("10.0.0.1",), "ip daddr 10.0.0.1 "), (("fd00::1",), "ip6 daddr fd00::1 ")]
    + [(addresses, "") for addresses in (("0.0.0.0",), ("db1",), ("10.0.0.1", "10.0.0.2"))],
)
def test_firewall_names_the_destination_only_of_a_server_with_one_address(
    addresses: tuple[str, ...], match: str
) -> None:
    table = Firewall(configure().model_copy(update={"postgres": fake(bound_addresses=addresses, port=5432)}))
    assert f"accept; {match}tcp dport 5432 reject" in firewall.build_commands("t", table._rules)


@pytest.mark.parametrize(("mask", "expected"), [("1000", True), ("1ffffffefff", False)])
def test_capability_is_read_from_the_effective_set(monkeypatch: pytest.MonkeyPatch, mask: str, expected: bool) -> None:
    status = f"CapPrm:\t000001ffffffffff\nCapEff:\t{mask:0>16}\n"
    monkeypatch.setattr(firewall, "Path", lambda path: fake(read_text=lambda: status))
    assert firewall.has_net_admin_capability() is expected
