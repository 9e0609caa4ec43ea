"""The agent's outcome lookups, on a model of a primary that has replaced another."""

import asyncio
import contextlib
import json
from collections.abc import Awaitable, Callable, Collection
from dataclasses import replace
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from holdfast.accounting import service
from holdfast.accounting.application_token_rules import AppTokenScan
from holdfast.accounting.commit_token_rules import TokenScan, WalRange
from holdfast.api.agent_client import AgentClient, AgentUnavailableError
from holdfast.api.service import NotPrimaryError
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.client_response import ANSWERED_EVENT, AbsentAnswers, build_answer_key
from holdfast.core.model.cluster_state import NO_QUORUM, EpochPhase, LeaderConfiguration, Member, NodeRecord, NodeState
from holdfast.core.model.commit_token import TokenQuery, parse_token_results, serialize_token_queries
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import HoldfastError, IncompatibleVersionError, PostgresError
from holdfast.core.model.lost_transactions import LostTransactionReport
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.outcome import AppTokenQuery, OutcomeResult, XactStatus
from holdfast.system.security.tokens import Tokens
from holdfast_lab.memory_dcs import DcsFault, MemoryDcs
from tests.support.ha.builders import N1, N2, N3, make_state
from tests.support.simulated_time import in_simulated_time, running
from tests.unit.accounting.test_rules import DIVERGED, lost, report

KEYS = DcsKeys("main")
CONFIRM_TIMEOUT_S = Timeouts().agent_statement_timeout_ms / 1000
LOOKUP_TIMEOUT_S = Timeouts.commit_lookup_timeout_ms / 1000
LOST = report(replace(lost(1005), tokens=("order",)))


class Primary:
    """Node n2, whose epoch 2 began at 0/100 with XID 1000. It stands for the instance, with the queries as methods."""

    def __init__(self) -> None:
        self.statuses: dict[int, XactStatus] = {}
        self.wal = [(Lsn(0x80), "old-7", 900), (Lsn(0x180), "new-8", 1001)]
        """The LSN, token and XID of each message. Transactions commit unless ``statuses`` says otherwise."""
        self.pids: set[int] = set()
        self.reports: dict[str, list[LostTransactionReport] | Exception] = {"n1": [LOST], "n2": [], "n3": []}
        self.heartbeat: Callable[[], Awaitable[None]] = AsyncMock()
        self.heartbeat_count = 0
        self.scan_s = 0.0
        self.scanned: list[int] = []
        self.dcs = MemoryDcs("main")
        names = {"node": SimpleNamespace(name="n2"), "cluster": SimpleNamespace(name="main")}
        agent: Any = SimpleNamespace(dcs=self.dcs, settings=SimpleNamespace(**names, timeouts=Timeouts(), tls=None))
        self.service = service.OutcomeService(agent, self, lambda: self.reports["n2"], Tokens("operator"))  # type: ignore[arg-type,return-value]

    async def start(self) -> None:
        await self.set_leader(N2, 2)
        for event in DIVERGED.events:
            await self.dcs.append_event(event)
        for member in (N1, N2, N3):
            record = NodeRecord(member, NodeState.STANDBY, 2, "host", 5432, member.node)
            await self.dcs.put(KEYS.addresses + member.node, record.to_json())

    async def set_leader(self, leader: Member, epoch: int) -> None:
        state = replace(make_state(), epoch=epoch, committed=LeaderConfiguration(leader, epoch, NO_QUORUM))
        await self.dcs.put(KEYS.cluster_state, state.to_json())

    async def read_transaction_status(self, xid: int) -> XactStatus:
        return self.statuses.get(xid, XactStatus.COMMITTED)

    async def find_running_sessions(self, pids: Collection[int]) -> frozenset[int]:
        return frozenset(self.pids.intersection(pids))

    async def write_quorum_heartbeat(self, epoch: int) -> None:
        self.heartbeat_count += 1
        await self.heartbeat()

    async def find_tokens(self, wal_range: WalRange, wanted: Collection[str]) -> TokenScan:
        xids = {token: xid for token, xid in await self._scan(wal_range) if token in wanted}
        return TokenScan(wal_range.start, xids, set(xids.values()) - self.statuses.keys())

    async def find_application_token(self, wal_range: WalRange, wanted: str) -> AppTokenScan:
        return AppTokenScan(wal_range.start, tuple(x for token, x in await self._scan(wal_range) if token == wanted))

    async def _scan(self, wal_range: WalRange) -> list[tuple[str, int]]:
        self.scanned.append(wal_range.timeline)
        await asyncio.sleep(self.scan_s)
        return [(token, xid) for lsn, token, xid in self.wal if wal_range.start <= lsn < wal_range.end]

    async def get(self, query: str, token: str = "reader") -> tuple[int, Any]:
        """Return the status and the document of ``GET /outcome``."""
        parameters = dict(pair.split("=") for pair in query.split("&") if pair)
        request = SimpleNamespace(query=parameters, headers={"Authorization": f"Bearer {token}"})
        status, body = await call_route(self.service, "GET", request)
        return status, json.loads(body)

    async def find_rule(self, query: str) -> str:
        status, document = await self.get(query)
        assert status == 200, document
        return OutcomeResult.from_json(json.dumps(document).encode()).rule

    async def find_token_rules(self, *queries: TokenQuery) -> list[str]:
        request = SimpleNamespace(read=AsyncMock(return_value=serialize_token_queries(queries)))
        status, body = await call_route(self.service, "POST", request)
        return [result.rule for result in parse_token_results(body)] if status == 200 else [str(status)]

    async def read_answers(self) -> set[tuple[int, str]]:
        events = [event for event in await self.dcs.read_events() if event.kind == ANSWERED_EVENT]
        answers = [AbsentAnswers.model_validate(event.detail) for event in events]
        return {(answer.commit_epoch, key) for answer in answers for key in answer.keys}


async def call_route(outcomes: service.OutcomeService | None, method: str, request: Any) -> tuple[int, bytes]:
    (route,) = (route for route in service.build_routes(outcomes) if route.method == method)
    response: Any = await route.handler(request)
    return response.status, response.body


def commit(token: str, epoch: int) -> TokenQuery:
    return TokenQuery(token, epoch, Lsn(0), int(token.rpartition("-")[2]))


def now_s() -> float:
    return asyncio.get_running_loop().time()


@pytest.fixture
def primary(monkeypatch: pytest.MonkeyPatch) -> Primary:
    model = Primary()

    async def fetch_lost_reports(client: AgentClient) -> list[LostTransactionReport]:
        reports = model.reports[client.url]
        if isinstance(reports, Exception):
            raise reports
        return reports

    for name in vars(Primary).keys() & vars(service).keys():
        if not name.startswith("_"):
            monkeypatch.setattr(service, name, getattr(Primary, name))
    monkeypatch.setattr(service, "read_epoch_starts", AsyncMock(return_value=DIVERGED.epoch_starts))
    monkeypatch.setattr(service, "read_timeline_history", AsyncMock(return_value=DIVERGED.history))
    monkeypatch.setattr(service, "read_flush_lsn", AsyncMock(return_value=Lsn(0x300)))
    monkeypatch.setattr(service, "read_next_xid", AsyncMock(return_value=1100))
    monkeypatch.setattr(service, "create_session", lambda *arguments: contextlib.nullcontext())
    monkeypatch.setattr(AgentClient, "fetch_lost_reports", fetch_lost_reports)
    monkeypatch.setattr(asyncio, "to_thread", AsyncMock(side_effect=lambda function: function()))
    return model


@pytest.mark.parametrize(
    ("query", "rule"),
    [
        ("xid=1005&epoch=2", "committed.confirmed"),
        ("xid=1005&epoch=1", "lost.listed"),
        ("xid=1004&epoch=1", "aborted.not-listed"),
        ("xid=1005", "unknown.reused"),
        ("token=old-7", "committed.confirmed"),
        ("token=new-8&epoch=2&lsn=0/180", "committed.confirmed"),
        ("token=new-8&epoch=2&lsn=1/0", "unknown.token-not-yet"),
        ("token=new-8&epoch=1", "aborted.token-absent"),
        ("token=order", "lost.listed"),
        ("token=other", "unknown.token-not-found"),
    ],
)
@in_simulated_time
async def test_lookup_combines_the_server_the_reports_and_the_event_log(
    primary: Primary, query: str, rule: str
) -> None:
    await primary.start()
    assert await primary.find_rule(query) == rule


@pytest.mark.parametrize("error", [AgentUnavailableError, IncompatibleVersionError])
@in_simulated_time
async def test_reports_of_the_other_nodes_count_if_one_is_unreachable(primary: Primary, error: type[Exception]) -> None:
    await primary.start()
    primary.reports = {"n1": error(), "n2": [report(lost(1002), node="n2")], "n3": [report(lost(1003), node="n3")]}
    assert [await primary.find_rule(f"xid={xid}&epoch=1") for xid in (1002, 1003)] == ["lost.listed"] * 2
    for query, rule in (("xid=1005&epoch=1", "unknown.not-listed"), ("xid=1005", "unknown.possibly-reused")):
        assert await primary.find_rule(query) == rule
    assert "unreachable" in (await primary.get("xid=1005&epoch=1"))[1]["evidence"][-1]


@pytest.mark.parametrize(("count", "rule"), [(5, "committed.confirmed"), (6, "unknown.token-ambiguous")])
@in_simulated_time
async def test_at_most_five_transactions_of_a_token_are_resolved(primary: Primary, count: int, rule: str) -> None:
    await primary.start()
    primary.wal = [(Lsn(0x200 + n), "retried", 1010 + n) for n in range(count)]
    assert await primary.find_rule("token=retried") == rule


@pytest.mark.parametrize(
    "query", ["", "epoch=1", "xid=1005&token=a", "xid=1005&lsn=0/1", "xid=x", "xid=1005&epoch=3", "token=a&epoch=3"]
)
@in_simulated_time
async def test_invalid_query_gets_status_400(primary: Primary, query: str) -> None:
    await primary.start()
    assert (await primary.get(query))[0] == 400


@in_simulated_time
async def test_only_the_primary_answers(primary: Primary) -> None:
    async def list_statuses() -> set[str]:
        statuses = [(await primary.get(query))[0] for query in ("xid=1005", "token=order")]
        return {*map(str, statuses), *await primary.find_token_rules(commit("old-7", 1))}

    assert await list_statuses() == {"503"}
    for state in (make_state(2, EpochPhase.PROMOTING, N2), make_state(1, EpochPhase.STANDBY)):
        await primary.dcs.put(KEYS.cluster_state, state.to_json())
        assert await list_statuses() == {"503"}
    assert "region other" in (await primary.get("xid=1005"))[1]["message"]
    await primary.set_leader(N3, 2)
    assert await list_statuses() == {"421"}
    assert (await call_route(None, "GET", SimpleNamespace(query={"xid": "1005"})))[0] == 421


LOOKUPS: dict[str, Callable[[service.OutcomeService], Awaitable[object]]] = {
    "xid": lambda outcomes: outcomes.resolve_xid(1001, 2),
    "application token": lambda outcomes: outcomes.resolve_application_token(AppTokenQuery("new-8", 2)),
    "commit token": lambda outcomes: outcomes.resolve_tokens([commit("new-8", 2)]),
}


@pytest.mark.parametrize("kind", LOOKUPS)
@pytest.mark.parametrize(("leader", "error"), [(N2, HoldfastError), (N3, NotPrimaryError)])
@in_simulated_time
async def test_lookup_fails_if_its_epoch_ends_meanwhile(
    primary: Primary, kind: str, leader: Member, error: type[Exception]
) -> None:
    await primary.start()
    primary.heartbeat = lambda: primary.set_leader(leader, 3)
    with pytest.raises(error) as raised:
        await LOOKUPS[kind](primary.service)
    assert raised.type is error


@pytest.mark.parametrize("kind", ["application token", "commit token"])
@in_simulated_time
async def test_slow_scan_fails_at_the_timeout_and_does_not_affect_the_next(primary: Primary, kind: str) -> None:
    await primary.start()
    primary.scan_s = 60
    with pytest.raises(HoldfastError, match="timed out"):
        await LOOKUPS[kind](primary.service)
    assert now_s() == pytest.approx(LOOKUP_TIMEOUT_S, abs=0.001)
    primary.scan_s = 0
    assert await LOOKUPS[kind](primary.service)


@in_simulated_time
async def test_commit_is_unconfirmed_while_one_heartbeat_waits_for_the_quorum(primary: Primary) -> None:
    await primary.start()
    confirmed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    primary.heartbeat = lambda: confirmed
    assert await primary.find_rule("xid=1001&epoch=2") == "unknown.unconfirmed"
    assert now_s() == CONFIRM_TIMEOUT_S
    assert await primary.find_token_rules(commit("new-8", 2)) == ["token.unconfirmed"]
    assert await primary.find_token_rules(commit("old-7", 1)) == ["token.committed"], "the barrier has confirmed it"
    assert primary.heartbeat_count == 1

    # The pending heartbeat began before the lookup, so it proves nothing about it.
    asyncio.get_running_loop().call_later(1, confirmed.set_result, None)
    assert await primary.find_rule("xid=1001&epoch=2") == "committed.confirmed"
    assert primary.heartbeat_count == 2


@pytest.mark.parametrize("error", [PostgresError, asyncio.CancelledError])
@in_simulated_time
async def test_failed_heartbeat_confirms_nothing(primary: Primary, error: type[BaseException]) -> None:
    await primary.start()
    primary.heartbeat = AsyncMock(side_effect=error)
    assert await primary.find_rule("xid=1001&epoch=2") == "unknown.unconfirmed"


@in_simulated_time
async def test_aborted_transaction_needs_no_heartbeat_and_no_event_log(primary: Primary) -> None:
    await primary.start()
    primary.statuses[1001] = XactStatus.ABORTED
    primary.dcs.read_events = AsyncMock(side_effect=AssertionError)  # type: ignore[method-assign]
    assert await primary.find_rule("xid=1001&epoch=2") == "aborted.current-epoch"
    assert primary.heartbeat_count == 0


@in_simulated_time
async def test_pending_heartbeat_ends_with_the_service(primary: Primary) -> None:
    await primary.start()
    await primary.service.close()
    confirmed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    primary.heartbeat = lambda: confirmed
    async with running(primary.service.run()):
        await primary.find_rule("xid=1001&epoch=2")
    assert confirmed.cancelled()


@in_simulated_time
async def test_commit_tokens_are_resolved_and_aborts_of_ended_epochs_are_recorded(primary: Primary) -> None:
    await primary.start()
    primary.pids = {7, 9}
    primary.wal.append((Lsn(0x90), "failed-6", 901))
    primary.statuses[901] = XactStatus.ABORTED
    rules = {
        commit("old-7", 1): "token.committed",
        commit("failed-6", 1): "token.rolled-back",
        commit("gone-5", 1): "token.absent",
        commit("new-8", 2): "token.committed",
        commit("gone-4", 2): "token.absent",
        commit("slow-9", 2): "token.running",
        commit("next-3", 3): "token.early",
    }
    assert await primary.find_token_rules(*rules) == list(rules.values())
    assert await primary.read_answers() == {(1, build_answer_key("commit", t)) for t in ("failed-6", "gone-5")}


@in_simulated_time
async def test_waiting_requests_share_a_scan_only_if_their_epochs_have_ended(primary: Primary) -> None:
    await primary.start()
    primary.scan_s = 1
    old, gone, new = commit("old-7", 1), commit("gone-5", 1), commit("new-8", 2)
    requests = [[new], [old, new], [gone], [gone, new], [old]]
    results = await asyncio.gather(*(primary.find_token_rules(*request) for request in requests))
    assert results == [["token.absent" if q is gone else "token.committed" for q in request] for request in requests]
    assert (primary.scanned, primary.heartbeat_count) == ([2, 1, 2, 1, 2], 3)


@pytest.mark.parametrize(
    ("query", "token", "recorded"),
    [
        ("xid=1005&epoch=1", "reader", [("xid", "1005")]),
        ("xid=1005&epoch=1", "operator", []),
        ("token=order", "reader", [("xid", "1005"), ("application", "order")]),
        ("token=other&epoch=1", "operator", [("application", "other")]),
        ("xid=900&epoch=1", "reader", []),
        ("xid=1004&epoch=1", "reader", []),
        ("xid=1005", "reader", []),
        ("token=other&epoch=2", "reader", []),
    ],
)
@in_simulated_time
async def test_answer_is_recorded_if_a_client_may_repeat_a_lost_commit(
    primary: Primary, query: str, token: str, recorded: list[Any]
) -> None:
    await primary.start()
    assert (await primary.get(query, token))[0] == 200
    assert await primary.read_answers() == {(1, build_answer_key(*key)) for key in recorded}


@in_simulated_time
async def test_answer_is_recorded_under_the_xid_that_the_wal_has(primary: Primary) -> None:
    await primary.start()
    primary.reports["n1"] = []
    assert await primary.find_rule(f"xid={2**32 + 1005}&epoch=1") == "unknown.not-listed"
    assert await primary.read_answers() == {(1, build_answer_key("xid", "1005"))}


@in_simulated_time
async def test_absence_that_cannot_be_recorded_is_not_reported(primary: Primary) -> None:
    await primary.start()
    unavailable = MemoryDcs("main")
    unavailable.set_fault(DcsFault.REFUSED)
    primary.dcs.append_event = unavailable.append_event  # type: ignore[method-assign]
    assert (await primary.get("xid=1005&epoch=1"))[0] == 503
    assert await primary.find_token_rules(commit("gone-5", 1)) == ["503"]
