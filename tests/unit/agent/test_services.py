"""The agent's small periodic services, on the in-memory DCS and the simulated clock."""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Any, cast

import pytest

from holdfast.agent import activity_route, dcs_leader_service, dcs_member_watchdog, peer_access, probation_memory
from holdfast.agent.crash_reporter import CrashReporter
from holdfast.agent.feature_hooks import FeatureHooks
from holdfast.agent.health_checker import HealthChecker
from holdfast.agent.maintenance import UpkeepService
from holdfast.agent.role_repair_service import RoleRepairService
from holdfast.core.config.timeouts import HUNG_PROCESS_S
from holdfast.core.model.cluster_state import EpochPhase, Member
from holdfast.core.model.crash import BackendEvidence, CrashReport
from holdfast.core.model.errors import ConfigurationError, DcsUnavailableError, PostgresError
from holdfast.core.model.etcd_facts import EtcdMember, EtcdRaftStatus
from holdfast.core.model.findings import ServerSample
from holdfast.core.model.first_response import WriteRestriction
from holdfast.core.model.node_report import NodeReport
from holdfast.core.model.quarantine import QuarantinedQuery, QuarantineState
from holdfast.core.model.region import RemoteRegion, RemoteView
from holdfast.core.model.server_activity import ServerActivity, ThrottleReport
from holdfast.core.sql.fingerprint import fingerprint
from holdfast.ha.observation import ClusterStateProblem, Observation
from holdfast.system.clock import monotonic_ms
from holdfast_lab.memory_dcs import DcsFault
from tests.support.agent.context import (
    KEYS,
    SIMULATED_TIME,
    FakeAgent,
    fake,
    make_record,
    now_s,
    returning,
    running_all,
)
from tests.support.cli.cluster import build_request
from tests.support.ha.builders import N1, N2, N3, TIMEOUTS, make_state, report
from tests.support.simulated_time import in_simulated_time

GIB = 1024**3


def manage_etcd(agent: FakeAgent) -> FakeAgent:
    agent.settings = agent.settings.model_copy(update={"dcs": agent.settings.dcs.model_copy(update={"managed": True})})
    return agent


class Etcd:
    """Three members whose IDs and URLs are their names. The leadership returns to n1 after each transfer."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, **changes: Any) -> None:
        self.members = {name: EtcdMember(name, name, (name,)) for name in ("n1", "n2", "n3")}
        self.statuses: dict[str, object] = {name: EtcdRaftStatus(name, "n1", 9, 9) for name in self.members}
        for name, change in changes.items():
            (self.members if isinstance(change, EtcdMember) else self.statuses)[name] = change
        self.transfers: list[tuple[str, float]] = []
        monkeypatch.setattr(dcs_leader_service, "EtcdMembers", self.connect)

    def connect(self, settings: object, urls: tuple[str, ...]) -> object:
        return fake(
            read_status=returning(lambda: self.statuses.get(urls[0], self.statuses["n1"])),
            list=returning(lambda: tuple(self.members.values())),
            transfer_leadership=returning(lambda member: self.transfers.append((member.name, round(now_s())))),
            aclose=returning(bool),
        )


@pytest.mark.parametrize(
    ("member", "changes", "successor"),
    [
        (N1, {}, "n2"),
        (N2, {}, None),
        (N1, {"n1": EtcdRaftStatus("n1", "n2", 9, 9)}, None),
        (N1, {"n1": DcsUnavailableError()}, None),
        (N1, {"n1": EtcdMember("other", "n1", ("n1",))}, None),
        (N1, {"n1": EtcdMember("n1", "other", ("n1",))}, None),
        (N1, {"n2": EtcdRaftStatus("n2", "n1", 9, 8)}, "n3"),
        (N1, {"n2": EtcdRaftStatus("n2", "n3", 9, 9)}, "n3"),
        (N1, {"n2": DcsUnavailableError()}, "n3"),
        (N1, {"n2": EtcdMember("n2", "n2", ("n2",), is_learner=True), "n3": EtcdMember("n3", "n3")}, None),
    ],
)
@in_simulated_time
async def test_primary_passes_etcds_leadership_to_a_current_member_after_growing_pauses(
    monkeypatch: pytest.MonkeyPatch, member: Member, changes: dict[str, Any], successor: str | None
) -> None:
    etcd = Etcd(monkeypatch, **changes)
    agent = manage_etcd(FakeAgent(member))
    async with running_all(dcs_leader_service.DcsLeaderService(agent).run()):
        await asyncio.sleep(23)
        agent.is_serving = False
        await asyncio.sleep(2)
        agent.is_serving = True
        await asyncio.sleep(4)
    assert etcd.transfers == [(successor, at_s) for at_s in (4, 10, 20, 28) if successor]


@pytest.mark.parametrize("obstacle", [None, "no quorum", "paused", "starting", "one lost connection", "refusal"])
@in_simulated_time
async def test_hung_etcd_member_is_killed_unless(monkeypatch: pytest.MonkeyPatch, obstacle: str | None) -> None:
    agent = manage_etcd(FakeAgent())
    kills: list[float] = []
    process = fake(is_running=lambda: True, threads=list, kill=lambda: kills.append(now_s()))

    @contextlib.asynccontextmanager
    async def get(url: str) -> AsyncIterator[object]:
        if now_s() >= 10 and obstacle == "refusal":
            raise ConnectionRefusedError
        if obstacle == "starting" or (now_s() >= 10 and (obstacle != "one lost connection" or now_s() < 11)):
            await asyncio.Future()
        yield fake(read=returning(bytes))

    monkeypatch.setattr(asyncio, "to_thread", returning(lambda function, *arguments: function(*arguments)))
    monkeypatch.setattr(dcs_member_watchdog, "create_session", lambda *_: contextlib.nullcontext(fake(get=get)))
    monkeypatch.setattr(dcs_member_watchdog, "find_local_member", lambda settings: fake(client_url=""))
    monkeypatch.setattr(dcs_member_watchdog, "find_process", lambda url: process)
    agent.dcs.set_fault(DcsFault.REFUSED if obstacle == "no quorum" else DcsFault.NONE)
    watchdog = dcs_member_watchdog.DcsMemberWatchdog(agent.settings, agent.dcs, lambda: obstacle == "paused")
    async with running_all(watchdog.run()):
        await asyncio.sleep(15 + HUNG_PROCESS_S)
    assert kills == ([] if obstacle else [pytest.approx(10 + HUNG_PROCESS_S, abs=2)])


RECORDS = {
    member.node: replace(make_record(member), ip_address=f"10.0.0.{member.node[1]}")
    for member in (N1, N2, N3, Member("n9", "9"))
}
MEMBERS = ["10.0.0.1", "10.0.0.2", "10.0.0.3"]
EARLIER = "10.9.9.9"
STANDBY_REGION = make_state(phase=EpochPhase.STANDBY)
REMOTE = RemoteView(RemoteRegion(make_state(), (make_record(Member("dr1", "1")),)), 0)


@pytest.mark.parametrize(
    ("records", "changes", "admitted"),
    [
        ({}, {}, MEMBERS),
        ({"n3": None}, {}, [*MEMBERS[:2], EARLIER]),
        ({"n3": replace(RECORDS["n3"], ip_address="127.0.0.1")}, {}, MEMBERS[:2]),
        ({"n3": make_record(Member("dr1", "1"))}, {}, [*MEMBERS[:2], "fe80::1"]),
        ({"n3": make_record(Member("unknown", "1"))}, {}, [*MEMBERS[:2], EARLIER]),
        ({}, {"cluster_state": None}, [*MEMBERS, "10.0.0.9", EARLIER]),
        ({}, {"state_problem": ClusterStateProblem.POLICY_OUTDATED}, [*MEMBERS, "10.0.0.9", EARLIER]),
        ({}, {"cluster_state": STANDBY_REGION}, [*MEMBERS, EARLIER]),
        ({}, {"cluster_state": STANDBY_REGION, "remote": REMOTE}, [*MEMBERS, "fe80::1"]),
    ],
)
@in_simulated_time
async def test_peer_loses_its_access_only_if_all_addresses_are_known(
    monkeypatch: pytest.MonkeyPatch, records: dict[str, Any], changes: dict[str, Any], admitted: list[str]
) -> None:
    agent = FakeAgent()
    agent.changes = changes
    (synced := asyncio.Event()).set()
    cache = fake(synced=synced, nodes={name: record for name, record in (RECORDS | records).items() if record})
    calls: list[tuple[float, list[str]]] = []

    def allow_peers(addresses: list[str]) -> Exception | None:
        calls.append((now_s(), addresses))
        return PostgresError() if len(calls) == 1 else None

    resolve = returning(lambda host, port, type: [(0, ("fe80::1%eth0", 0))] if host == "dr1" else OSError())
    monkeypatch.setattr(asyncio.get_running_loop(), "getaddrinfo", resolve)
    monkeypatch.setattr(peer_access, "time", SIMULATED_TIME)
    instance = fake(configuration=fake(peer_addresses=[EARLIER]), allow_peers=returning(allow_peers))
    async with running_all(peer_access.PeerAccessService(cache, instance, TIMEOUTS, lambda: agent.observation).run()):
        await asyncio.sleep(12)
    retry_s = TIMEOUTS.heartbeat_interval_ms / 1000
    assert calls == [(0, admitted), (retry_s, admitted), (retry_s + 10, admitted)]


@pytest.mark.parametrize("member", [N1, N2])
@in_simulated_time
async def test_upkeep_writes_only_on_the_primary_and_reports_the_fifth_failure_in_a_row(member: Member) -> None:
    agent = FakeAgent(member)
    results: dict[str, object] = dict.fromkeys(("restore_slots", "open_primary_sessions", "check_shutdown"))
    results |= {"restore_objects": ["table"], "drop_abandoned_logins": None, "unblock_archiver": "segment"}
    results |= {"check_hba": True, "check_parameters": [], "check_tablespaces": [], "check_files": ["file"]}
    called: set[str] = set()
    repairs = fake(**{name: returning(lambda name=name: called.add(name) or results[name]) for name in results})  # type: ignore[func-returns-value]
    async with running_all(UpkeepService(cast(Any, agent), repairs).run()):
        await asyncio.sleep(0.5)
        writing = {"restore_objects", "drop_abandoned_logins", "unblock_archiver"}
        assert results.keys() - called == ({"open_primary_sessions"} if member == N1 else writing)
        assert sorted(agent.list_codes()) == ["hba_edited", "unreadable_file"]
        events = agent.list_events("objects.restored") + agent.list_events("archive.skipped")
        assert events == ([{"objects": "table"}, {"file": "segment"}] if member == N1 else [])
        results |= {"check_hba": False, "check_files": []}
        for error in (PostgresError(), OSError()):
            for results["restore_slots"], duration_s, codes in (
                (error, 4, []),
                (error, 1, ["upkeep_failed"]),
                (None, 1, []),
            ):
                await asyncio.sleep(duration_s)
                assert agent.list_codes() == codes


@in_simulated_time
async def test_roles_are_restored_in_spite_of_earlier_errors() -> None:
    agent: Any = FakeAgent()
    agent.control = fake(is_leader=lambda: True)
    results = iter([PostgresError(), ConfigurationError(), ["holdfast"]])
    server = fake(restore_roles=returning(lambda is_primary: next(results) if is_primary else []))
    async with running_all(RoleRepairService(agent, server).run()):
        await asyncio.sleep(2.5)
    assert agent.list_events("role.restored") == [{"role": "holdfast"}]


@in_simulated_time
async def test_each_attributed_crash_is_recorded_and_published_if_the_dcs_responds() -> None:
    agent = FakeAgent()
    crashes: asyncio.Queue[BackendEvidence | None] = asyncio.Queue()
    async with running_all(CrashReporter(agent, fake(wait_for_evidence=crashes.get)).run()):
        for pid, fault in ((1, DcsFault.REFUSED), (None, DcsFault.NONE), (2, DcsFault.NONE)):
            agent.dcs.set_fault(fault)
            crashes.put_nowait(None if pid is None else BackendEvidence(pid, "rule", f"backend {pid}"))
            await asyncio.sleep(1)
    assert agent.list_events("crash.attributed") == [{"evidence": "backend 1"}, {"evidence": "backend 2"}]
    (entry,) = (await agent.dcs.list(KEYS.crashes)).entries
    assert (entry.key, CrashReport.from_json(entry.value).backend.pid) == (f"{KEYS.crashes}n1", 2)


@pytest.mark.parametrize(
    ("fault", "code"), [("write", "dcs_not_writable"), ("watch", "dcs_not_writable"), ("sample", "check_failed")]
)
@in_simulated_time
async def test_lasting_fault_becomes_a_finding_and_clears(fault: str, code: str) -> None:
    class Voter(FakeAgent):
        @property
        def observation(self) -> Observation:
            return replace(super().observation, now_ms=monotonic_ms())

        def build_report(self) -> NodeReport:
            return report(N1, dcs_connected=fault != "watch")

    agent = Voter()
    sample = returning(lambda: PostgresError("failed") if fault == "sample" else ServerSample())
    agent.dcs.set_fault(DcsFault.REFUSED if fault == "write" else DcsFault.NONE)
    async with running_all(HealthChecker(agent.settings, agent, agent.dcs, sample).run()):
        await asyncio.sleep(1)
        assert agent.list_codes() == []
        await asyncio.sleep(TIMEOUTS.health_stall_timeout_ms / 1000 + 1)
        assert agent.list_codes() == [code]
        fault = ""
        agent.dcs.set_fault(DcsFault.NONE)
        await asyncio.sleep(TIMEOUTS.health_stall_timeout_ms / 1000 + 1)
        assert (agent.list_codes(), agent.dcs.backend.revision) == ([], FakeAgent().dcs.backend.revision)


SORT = QuarantinedQuery(
    fingerprint(b"SELECT sort()").id, "", (1,), QuarantineState.PROBATION, "", 1, 1, 0, memory_bytes=4 * GIB
)


@pytest.mark.parametrize(
    ("query", "policy", "may_restrict", "stopped", "is_refused"),
    [
        (SORT, {}, True, [1], True),
        (replace(SORT, state=QuarantineState.REFUSED), {}, True, [1], False),
        (replace(SORT, state=QuarantineState.RELEASED), {}, True, [], False),
        (replace(SORT, logins=(("other", "shop"),)), {}, True, [], False),
        (replace(SORT, at_ms=-599_000), {"quarantine_duration_s": 600}, True, [1], True),
        (replace(SORT, at_ms=-600_000), {"quarantine_duration_s": 600}, True, [], False),
        (SORT, {"quarantine": "off"}, True, [], False),
        (SORT, {}, False, [], False),
    ],
)
@in_simulated_time
async def test_only_a_large_execution_of_a_quarantined_query_is_terminated(
    monkeypatch: pytest.MonkeyPatch,
    query: QuarantinedQuery,
    policy: dict[str, Any],
    may_restrict: bool,
    stopped: list[int],
    is_refused: bool,
) -> None:
    agent = FakeAgent()
    agent.policy = agent.policy.with_changes(policy)
    await agent.dcs.put("key", query.to_json())
    rows = [(pid, "", "", text, 1024, "app", "shop") for pid, text in enumerate(["SELECT sort()"] * 2 + ["END"], 1)]
    answers = iter([PostgresError(), rows])
    instance = fake(get_session=lambda purpose: fake(fetch=returning(lambda *_: next(answers))))
    terminated: list[int] = []

    async def stop_statement(instance: object, statement: tuple[int, ...], *, terminate: bool, purpose: str) -> bool:
        terminated.append(statement[0])
        return terminate

    monkeypatch.setattr(probation_memory, "stop_statement", stop_statement)
    monkeypatch.setattr(probation_memory, "time", SIMULATED_TIME)
    samples: asyncio.Queue[dict[int, int]] = asyncio.Queue()
    for _ in range(2):
        samples.put_nowait({1: 4 * GIB, 2: 1024, 3: 4 * GIB})
    monitor = fake(wait_for_large_backends=samples.get)
    limiter = probation_memory.ProbationMemoryLimiter(agent, instance, monitor, {"key": query}, lambda *_: may_restrict)
    async with running_all(limiter.run()):
        await asyncio.sleep(1)
    entry = await agent.dcs.get("key")
    assert entry is not None
    assert QuarantinedQuery.from_json(entry.value).state is (QuarantineState.REFUSED if is_refused else query.state)
    assert (terminated, len(agent.list_events("quarantine.refused"))) == (stopped, is_refused)


@in_simulated_time
async def test_throttling_reports_are_passed_on_until_they_expire(monkeypatch: pytest.MonkeyPatch) -> None:
    sample: object = ServerActivity(2, {})
    monkeypatch.setattr(activity_route, "time", SIMULATED_TIME)
    monkeypatch.setattr(activity_route, "sample_activity", returning(lambda instance: sample))
    monkeypatch.setattr(activity_route, "REPORTS_MAX", 2)
    hooks = FeatureHooks(get_write_restriction=lambda: WriteRestriction("full"))
    route, _ = activity_route.build_routes(fake(), hooks)

    async def send(body: bytes | None = None) -> Any:
        return await route.handler(build_request("GET" if body is None else "POST", body))

    for proxy, load in (("p1", 1), ("p2", 1), ("p3", 1), ("p2", 2)):
        await send(ThrottleReport(proxy, load).to_json())
        await asyncio.sleep(0.75)
    reports = ThrottleReport("p1", 1), ThrottleReport("p2", 2)
    assert ServerActivity.from_json((await send()).body) == ServerActivity(2, {}, reports, WriteRestriction("full"))
    await asyncio.sleep(0.1)
    assert ServerActivity.from_json((await send()).body).reports == reports[1:]
    assert (await send(b"[]")).status == 400
    for sample in (PostgresError(), OSError()):  # noqa: B007
        assert ((response := await send()).status, json.loads(response.body)["ok"]) == (503, False)
    assert (await activity_route.build_routes(None, hooks)[0].handler(build_request("GET"))).status == 421
