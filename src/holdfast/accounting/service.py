"""Agent service that collects the evidence for transaction outcome lookups."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from hmac import compare_digest

import aiohttp
from aiohttp import web

from holdfast.accounting import application_token_rules
from holdfast.accounting.answer_log import AnswerLog
from holdfast.accounting.commit_token_rules import TokenEvidence, decide_token, plan_token_scan
from holdfast.accounting.queries import read_next_xid, read_transaction_status
from holdfast.accounting.rules import OutcomeEvidence, decide_outcome
from holdfast.accounting.token_queries import find_application_token, find_running_sessions, find_tokens
from holdfast.api.agent_client import AgentClient, AgentUnavailableError
from holdfast.api.service import AgentContext, NotPrimaryError, ServiceRoute, build_error_response
from holdfast.core.model import commit_token, outcome
from holdfast.core.model.client_response import build_answer_key
from holdfast.core.model.cluster_state import ClusterState, NodeRecord
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import ConfigurationError, HoldfastError, IncompatibleVersionError
from holdfast.core.model.lost_transactions import LostTransactionReport
from holdfast.core.model.lsn import find_timeline_starts
from holdfast.dcs.interface import ALL_EVENTS
from holdfast.postgres.activity_stats import write_quorum_heartbeat
from holdfast.postgres.epochs import read_epoch_starts
from holdfast.postgres.instance import Instance
from holdfast.postgres.replication import read_flush_lsn, read_timeline_history
from holdfast.system.security.http_client import create_session
from holdfast.system.security.tokens import Tokens
from holdfast.system.waiting import Wait


@dataclass(slots=True, eq=False)
class _TokenRequest:
    lookups: Sequence[commit_token.TokenQuery]
    results: tuple[commit_token.TokenResult, ...] | None = None

    def awaits(self, epochs: set[int]) -> bool:
        """Return whether the request is unanswered, and concerns only ``epochs``."""
        return self.results is None and all(lookup.epoch in epochs for lookup in self.lookups)


class OutcomeService:
    """Outcome lookups on the primary, processed one at a time.

    Lookups raise `NotPrimaryError` on other nodes, `ConfigurationError` for a future epoch, and `HoldfastError` if
    there is no primary or the DCS or PostgreSQL does not respond in time.
    """

    def __init__(
        self,
        agent: AgentContext,
        instance: Instance,
        lost_reports: Callable[[], list[LostTransactionReport]],
        token: Tokens,
    ) -> None:
        """Use ``lost_reports``, in a thread, for this node's reports, and ``token`` to fetch those of other nodes."""
        self._node = agent.settings.node.name
        self._instance = instance
        self._dcs = agent.dcs
        self._keys = DcsKeys(agent.settings.cluster.name)
        self._timeouts = agent.settings.timeouts
        self._read_lost_reports = lost_reports
        self._token = token
        self._tls = agent.settings.tls
        self._lock = asyncio.Lock()
        self._answers = AnswerLog(agent.dcs)
        self._token_requests: list[_TokenRequest] = []
        self._confirm_task: asyncio.Task[None] | None = None

    async def resolve_xid(self, xid: int, epoch: int | None) -> outcome.OutcomeResult:
        """Return the outcome of the 64-bit ``xid``. ``epoch`` is the one in which it ran, if the caller knows that."""
        async with self._lock:
            evidence = await self._collect_evidence(xid)
            result = decide_outcome(xid, epoch, evidence)
            if epoch is not None and result.outcome is not outcome.TransactionOutcome.UNKNOWN:
                return result
            # Reading the entire event log is expensive, so do it only when it can change the result.
            events = await self._dcs.read_events(ALL_EVENTS)
            return decide_outcome(xid, epoch, replace(evidence, events=events))

    async def resolve_application_token(self, lookup: outcome.AppTokenQuery) -> outcome.OutcomeResult:
        try:
            async with asyncio.timeout(self._timeouts.commit_lookup_timeout_ms / 1000), self._lock:
                return await self._resolve_application_token(lookup)
        except TimeoutError:
            raise HoldfastError("timed out reading WAL. Retry the lookup") from None

    async def _resolve_application_token(self, lookup: outcome.AppTokenQuery) -> outcome.OutcomeResult:
        epoch = await self._read_leader_epoch()
        starts = await read_epoch_starts(self._instance)
        history = await read_timeline_history(self._instance, epoch)
        end_lsn = await read_flush_lsn(self._instance)
        wal_ranges = application_token_rules.plan_app_token_scan(lookup, epoch, history, end_lsn)
        matches = {s.timeline: await find_application_token(self._instance, s, lookup.token) for s in wal_ranges}
        events = await self._dcs.read_events(ALL_EVENTS)
        lost_reports, unreachable = await self._fetch_lost_reports()
        first_xids = {start.epoch: start.next_xid for start in starts}
        occurrences = application_token_rules.find_token_matches(
            lookup, matches, lost_reports, first_xids, await read_next_xid(self._instance)
        )
        results = []
        for occurrence in occurrences[-application_token_rules.MAX_RESOLVED_TRANSACTIONS :]:
            evidence = replace(await self._collect_evidence(occurrence.xid), events=events)
            results.append(decide_outcome(occurrence.xid, occurrence.epoch, evidence))
        if await self._read_leader_epoch() != epoch:
            raise HoldfastError("the primary changed during the lookup. Retry it")
        if results:
            return application_token_rules.decide_matched(lookup.token, occurrences, results)
        base_evidence = OutcomeEvidence(
            epoch, outcome.XactStatus.FUTURE, False, starts, history, lost_reports, unreachable, events
        )
        return application_token_rules.decide_absent(lookup, matches, base_evidence, end_lsn)

    async def resolve_tokens(self, lookups: Sequence[commit_token.TokenQuery]) -> tuple[commit_token.TokenResult, ...]:
        """Return a result for each lookup. After a failover all proxies ask at once, so requests share one scan."""
        request = _TokenRequest(lookups)
        self._token_requests.append(request)
        try:
            # A new primary is short of CPU time while clients reconnect, and a retry would begin the scan again.
            async with Wait(self._timeouts.commit_lookup_timeout_ms / 1000), self._lock:
                if request.results is None:
                    await self._resolve_tokens(request)
        except TimeoutError:
            raise HoldfastError("timed out reading WAL. Retry the lookup") from None
        finally:
            self._token_requests.remove(request)
        assert request.results is not None
        return request.results

    async def _resolve_tokens(self, first: _TokenRequest) -> None:
        """Check backends, then confirm, then scan, so that any commit of an exited backend is confirmed and seen.

        The WAL of an earlier epoch no longer changes, so the same evidence serves later requests about it. The barrier
        has already confirmed that WAL (docs/internals/protocol.md), so the lookups after a failover need no commit.
        """
        current_epoch = await self._read_leader_epoch()
        pids = {lookup.pid for lookup in first.lookups if lookup.epoch == current_epoch}
        history = await read_timeline_history(self._instance, current_epoch)
        running: frozenset[int] = frozenset()
        is_confirmed = True
        end_lsn = find_timeline_starts(current_epoch, history)[current_epoch]
        if pids:
            running = await find_running_sessions(self._instance, pids)
            is_confirmed = await self._is_confirmed(current_epoch)
            end_lsn = await read_flush_lsn(self._instance)
        ended_epochs = {lookup.epoch for lookup in first.lookups if lookup.epoch < current_epoch}
        requests = [request for request in self._token_requests if request is first or request.awaits(ended_epochs)]
        lookups = [lookup for request in requests for lookup in request.lookups]
        matches = {}
        for epoch, wal_range in plan_token_scan(lookups, current_epoch, history, end_lsn).items():
            tokens = [lookup.token for lookup in lookups if lookup.epoch == epoch]
            matches[epoch] = await find_tokens(self._instance, wal_range, tokens)
        if await self._read_leader_epoch() != current_epoch:
            raise HoldfastError("the primary changed during the lookup. Retry it")
        evidence = TokenEvidence(current_epoch, history, is_confirmed, running, matches)
        results = {lookup: decide_token(lookup, evidence) for lookup in lookups}
        aborted = [lookup for lookup in lookups if results[lookup].outcome is outcome.TransactionOutcome.ABORTED]
        for epoch in ended_epochs:
            keys = [build_answer_key("commit", lookup.token) for lookup in aborted if lookup.epoch == epoch]
            await self._answers.record(current_epoch, epoch, keys)
        for request in requests:
            request.results = tuple(results[lookup] for lookup in request.lookups)

    async def record_answer(self, result: outcome.OutcomeResult, authorization: str) -> None:
        """Record a result after which the client may repeat a lost transaction. Call this before sending it."""
        if result.is_present is not False or result.epoch is None or result.rule == "aborted.not-listed":
            return
        is_operator = any(compare_digest(authorization.encode(), f"Bearer {token}".encode()) for token in self._token)
        if is_operator and result.outcome is outcome.TransactionOutcome.LOST:
            return  # inspecting a listed transaction must not remove it from the recovery script
        keys = [] if result.token is None else [build_answer_key("application", result.token)]
        if result.xid is not None:
            keys.append(build_answer_key("xid", str(result.xid % (1 << outcome.XID_BITS))))
        async with self._lock:
            await self._answers.record(await self._read_leader_epoch(), result.epoch, keys)

    async def run(self) -> None:
        """Wait until cancelled, and then `close`."""
        try:
            await asyncio.Event().wait()
        finally:
            await self.close()

    async def close(self) -> None:
        if self._confirm_task is not None:
            self._confirm_task.cancel()
            await asyncio.wait({self._confirm_task})

    async def _collect_evidence(self, xid: int) -> OutcomeEvidence:
        epoch = await self._read_leader_epoch()
        status = await read_transaction_status(self._instance, xid)
        starts = await read_epoch_starts(self._instance)
        history = await read_timeline_history(self._instance, epoch)
        is_confirmed = status is outcome.XactStatus.COMMITTED and await self._is_confirmed(epoch)
        lost_reports, unreachable = await self._fetch_lost_reports()
        if await self._read_leader_epoch() != epoch:  # checked last, to cover all reads above
            raise HoldfastError("the primary changed during the lookup. Retry it")
        return OutcomeEvidence(epoch, status, is_confirmed, starts, history, lost_reports, unreachable)

    async def _read_leader_epoch(self) -> int:
        entry = await self._dcs.get(self._keys.cluster_state)
        cluster_state = None if entry is None else ClusterState.from_json(entry.value)
        if cluster_state is None or cluster_state.leader is None:
            reason = cluster_state.no_primary_reason if cluster_state is not None else None
            raise HoldfastError(reason or "no primary is available. Check `holdfast status` and retry")
        if cluster_state.leader.node != self._node:
            raise NotPrimaryError(f"{self._node} is not the primary. Query the agent of {cluster_state.leader.node}")
        return cluster_state.epoch

    async def _is_confirmed(self, epoch: int) -> bool:
        """Return True if the WAL written so far meets the commit quorum.

        A backend waiting for synchronous replication cannot be cancelled safely, so the next call waits for it first.
        """
        deadline_s = self._timeouts.agent_statement_timeout_ms / 1000
        if self._confirm_task is not None:
            await asyncio.wait({self._confirm_task}, timeout=deadline_s)
            if not self._confirm_task.done():
                return False
        self._confirm_task = asyncio.create_task(write_quorum_heartbeat(self._instance, epoch))
        await asyncio.wait({self._confirm_task}, timeout=deadline_s)
        if not self._confirm_task.done():
            return False
        done = self._confirm_task
        self._confirm_task = None
        return not done.cancelled() and done.exception() is None

    async def _fetch_lost_reports(self) -> tuple[tuple[LostTransactionReport, ...], tuple[str, ...]]:
        """Return the reports of all reachable nodes and the names of the unreachable ones."""
        lost_reports = list(await asyncio.to_thread(self._read_lost_reports))
        snapshot = await self._dcs.list(self._keys.addresses)
        others = [NodeRecord.from_json(entry.value) for entry in snapshot.entries]
        timeout = aiohttp.ClientTimeout(total=self._timeouts.dcs_request_timeout_ms / 1000)
        unreachable = []
        async with create_session(self._tls, timeout) as session:
            for other in (o for o in others if o.member.node != self._node):
                try:
                    lost_reports += await AgentClient(session, other.api_url, self._token.headers).fetch_lost_reports()
                except AgentUnavailableError, IncompatibleVersionError:
                    unreachable.append(other.member.node)
        return tuple(part for report in lost_reports for part in report.split_by_timeline()), tuple(unreachable)


def build_routes(service: OutcomeService | None) -> list[ServiceRoute]:
    """Return ``GET /outcome`` and ``POST /outcomes``. ``service`` is None on a witness."""

    def require_service() -> OutcomeService:
        if service is None:
            raise NotPrimaryError("a witness has no transactions: ask the agent of the primary")
        return service

    async def resolve(query: Mapping[str, str]) -> outcome.OutcomeResult:
        epoch = outcome.parse_epoch(query["epoch"]) if "epoch" in query else None
        lsn = query.get("lsn")
        if ("xid" in query) == ("token" in query) or ("xid" in query and lsn is not None):
            raise ConfigurationError("invalid parameters: use ?xid=XID[&epoch=N] or ?token=TOKEN[&epoch=N][&lsn=LSN]")
        if "xid" in query:
            xid = outcome.parse_xid(query["xid"])
            return await require_service().resolve_xid(xid, epoch)
        lookup = outcome.AppTokenQuery(commit_token.parse_token(query["token"]), epoch, outcome.parse_lsn(lsn))
        return await require_service().resolve_application_token(lookup)

    async def handle_one(request: web.Request) -> web.Response:
        try:
            result = await resolve(request.query)
            await require_service().record_answer(result, request.headers.get("Authorization", ""))
            return web.json_response(body=result.to_json())
        except HoldfastError as error:
            return build_error_response(error)

    async def handle_many(request: web.Request) -> web.Response:
        try:
            lookups = commit_token.parse_token_queries(await request.read())
            return web.json_response(
                body=commit_token.serialize_token_results(await require_service().resolve_tokens(lookups))
            )
        except HoldfastError as error:
            return build_error_response(error)

    return [ServiceRoute("GET", "/outcome", handle_one), ServiceRoute("POST", "/outcomes", handle_many)]
