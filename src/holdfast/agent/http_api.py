"""The agent's HTTP endpoint: for peers, for people, for load balancers."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from functools import partial
from typing import Any, Protocol

from aiohttp import web

from holdfast.agent.operator_requests import CURRENT_REQUESTER, NOT_READY_MESSAGE, ClusterControl
from holdfast.config.settings import ApiSettings
from holdfast.config.timeouts import MAX_LEASE_MS
from holdfast.ha.health_checks import STALE_DATA, HealthCondition, find_finding
from holdfast.model.capture import CaptureManifest
from holdfast.model.cluster_state import Member
from holdfast.model.commit_token import (
    TokenQuery,
    TokenResult,
    parse_token,
    parse_token_queries,
    serialize_token_results,
)
from holdfast.model.errors import ConfigurationError, HoldfastError, HostEnvironmentError, StoredStateError
from holdfast.model.event import Event, HlcTimestamp
from holdfast.model.lost_transactions import LostTransactionReport
from holdfast.model.node_report import NodeReport
from holdfast.model.outcome import AppTokenQuery, OutcomeResult, parse_epoch, parse_lsn, parse_xid
from holdfast.model.replication_progress import ReplicationProgress
from holdfast.model.requester import CLOCK_HEADER, ORIGIN_HEADER, USER_HEADER, Requester
from holdfast.model.scheduled_switchover import PlannedSwitchover
from holdfast.monitoring.agent_metrics import NODE_METRICS, NodeMetricsSource
from holdfast.monitoring.exposition import HEADERS, render_metrics
from holdfast.monitoring.policy_metrics import POLICY_METRICS
from holdfast.outcome.service import NotPrimaryError
from holdfast.system.http_server import Handler, HttpRoute, HttpServer, PublicHandler, cache_under_load
from holdfast.system.sockets import LISTEN_BACKLOG, listen


class ApiBackend(Protocol):
    """What the endpoint tells about and acts upon."""

    def build_report(self) -> NodeReport:
        """The node now."""
        ...

    def recent_events(self) -> tuple[Event, ...]:
        """What this agent noted lately, oldest first."""
        ...

    def has_polled(self) -> bool:
        """Whether there is anything to tell yet."""
        ...

    def serves_writes(self) -> bool:
        """Whether this node is the primary and acknowledges."""
        ...

    def serves_reads(self) -> bool:
        """Whether this node is a standby that streams from the primary."""
        ...

    def fresh_for_ms(self) -> int:
        """For how long the primary here is surely the only one; 0 if it is none, or nobody has confirmed it lately."""
        ...

    def is_healthy(self) -> bool:
        """Whether PostgreSQL answers its agent."""
        ...

    def grant_lease(self, leader: Member, epoch: int, duration_ms: int) -> bool:
        """Promise a leader that is cut off from the store to join no epoch for a moment; whether that was possible."""
        ...

    @property
    def control(self) -> ClusterControl:
        """What people may ask for."""
        ...


MAX_USER_LENGTH = 100
"""What is kept of the name of whoever gives an order."""

ControlResult = tuple[bool, str]
ControlHandler = Callable[[dict[str, Any]], Awaitable[ControlResult]]


class OutcomeResolver(Protocol):
    """Says what became of transactions; each call raises HoldfastError where it cannot."""

    async def resolve_xid(self, xid: int, epoch: int | None) -> OutcomeResult:
        """Of one transaction: by its id and, if it is known, the epoch in which a client wrote it."""
        ...

    async def resolve_application_token(self, lookup: AppTokenQuery) -> OutcomeResult:
        """Of the one that an application gave a token."""
        ...

    async def resolve_tokens(self, lookups: Sequence[TokenQuery]) -> tuple[TokenResult, ...]:
        """Of many with tokens of the proxy."""
        ...


class AgentApi:
    """``/primary``, ``/replica`` and ``/health`` answer 200 or 503; orders, and what tells of clients, need a token."""

    def __init__(
        self,
        settings: ApiSettings,
        token: str,
        backend: ApiBackend,
        lost_reports: Callable[[], list[LostTransactionReport]] = list,
        resolver: OutcomeResolver | None = None,
        captures: Callable[[], list[CaptureManifest]] = list,
        clock: Callable[[], HlcTimestamp] | None = None,
        read_token: str | None = None,
        hot_blocks: Callable[[], str] = str,
        *,
        events: Mapping[str, int],
        progress: Callable[[], Awaitable[ReplicationProgress]] | None = None,
    ) -> None:
        """``accounts`` reads what was lost with divergent logs of this node; called in a thread.

        ``finder`` says what became of transactions; None: there is no PostgreSQL here.
        ``captures`` reads what was taken of this node; called in a thread. ``moment`` is the clock that answers carry.
        ``hot`` is the list of hot blocks that standbys ask for. ``events`` counts what is noted, by kind.
        ``progress`` samples replication for proxies that verify commits.
        ``token`` is the cluster's; with ``read_token`` one may read what tells of clients, too, and give no orders.
        """
        self._settings = settings
        self._token = token
        self._read_tokens = (token,) if read_token is None else (token, read_token)
        self._backend = backend
        self._read_lost_reports = lost_reports
        self._resolver = resolver
        self._read_captures = captures
        self._clock = clock
        self._get_hot_blocks = hot_blocks
        self._sample_replication = progress
        self._event_counts = events
        self._exposition = cache_under_load(self._render_metrics)
        self.server = HttpServer(self._list_pages(), self._list_routes(), self._clock_headers)

    def _list_pages(self) -> dict[str, PublicHandler]:
        """Return the routes that need no token. They only report state that is in memory."""
        backend = self._backend
        return {
            "/primary": partial(self._build_status_response, backend.serves_writes),
            "/replica": partial(self._build_status_response, backend.serves_reads, STALE_DATA),
            "/health": partial(self._build_status_response, backend.is_healthy, {HealthCondition.HA_LOOP_STALLED}),
            "/fresh": self._handle_fresh,
            "/node": self._after_first_poll(lambda: web.json_response(body=backend.build_report().to_json())),
            "/policy": self._after_first_poll(lambda: web.json_response(body=backend.control.policy().to_json())),
            "/metrics": self._after_first_poll(lambda: web.Response(body=self._exposition(), headers=HEADERS)),
        }

    def _list_routes(self) -> list[HttpRoute]:
        control, read_tokens, operator_tokens = self._backend.control, self._read_tokens, (self._token,)
        return [
            HttpRoute("GET", "/events", self._handle_events, read_tokens),
            HttpRoute("GET", "/replication", self._handle_replication, read_tokens),
            HttpRoute("GET", "/lost", self._handle_lost, read_tokens),
            HttpRoute("GET", "/captures", self._handle_captures, read_tokens),
            HttpRoute("GET", "/hot", self._handle_hot_blocks, read_tokens),
            HttpRoute("GET", "/outcome", self._handle_outcome, read_tokens),
            HttpRoute("POST", "/outcomes", self._handle_token_outcomes, read_tokens),
            HttpRoute("POST", "/switchover", self._wrap_control_handler(self._handle_switchover), operator_tokens),
            HttpRoute("POST", "/policy", self._wrap_control_handler(control.set_policy), operator_tokens),
            HttpRoute("POST", "/approve", self._wrap_control_handler(self._handle_approve), operator_tokens),
            HttpRoute("POST", "/ramp", self._wrap_control_handler(control.control_ramp), operator_tokens),
            HttpRoute(
                "POST", "/suspect", self._wrap_control_handler(control.review_quarantined_query), operator_tokens
            ),
            HttpRoute("POST", "/pledge", self._wrap_control_handler(self._handle_lease_grant), operator_tokens),
        ]

    async def start(self) -> None:
        """Listen; raises EnvironmentFault if the address cannot be had."""
        try:
            await self.server.start(await listen(self._settings.host, self._settings.port, LISTEN_BACKLOG))
        except OSError as error:
            await self.stop()
            raise HostEnvironmentError(
                f"api.host and api.port: cannot listen on {self._settings.host}:{self._settings.port} "
                f"({error.strerror}): stop what uses it, or choose another api.port"
            ) from error

    async def stop(self) -> None:
        """Stop listening."""
        await self.server.stop()

    def _clock_headers(self) -> dict[str, str]:
        return {} if self._clock is None else {CLOCK_HEADER: str(self._clock())}

    def _build_status_response(
        self, predicate: Callable[[], bool], unless: Collection[HealthCondition] = ()
    ) -> web.Response:
        report = self._backend.build_report()
        body = {"node": report.node, "status": report.status.value, "epoch": report.cluster_epoch}
        return web.json_response(body, status=200 if predicate() and find_finding(report, unless) is None else 503)

    def _render_metrics(self) -> bytes:
        backend = self._backend
        node = NodeMetricsSource(
            backend.build_report(), backend.serves_writes(), backend.serves_reads(), self._event_counts
        )
        return render_metrics(NODE_METRICS, node) + render_metrics(POLICY_METRICS, backend.control.policy())

    def _after_first_poll(self, page: PublicHandler) -> PublicHandler:
        text = "the agent has not looked at its server yet\n"
        return lambda: page() if self._backend.has_polled() else web.Response(status=503, text=text)

    async def _handle_events(self, request: web.Request) -> web.StreamResponse:
        lines = b"\n".join(event.to_json() for event in self._backend.recent_events())
        return web.Response(body=lines, content_type="application/x-ndjson")

    async def _handle_lost(self, request: web.Request) -> web.StreamResponse:
        try:
            lost_reports = await asyncio.to_thread(self._read_lost_reports)
        except (StoredStateError, OSError) as error:
            raise web.HTTPInternalServerError(text=f"{error}\n") from error
        body = b"[" + b",".join(a.to_json() for a in lost_reports) + b"]"
        return web.Response(body=body, content_type="application/json")

    async def _handle_captures(self, request: web.Request) -> web.StreamResponse:
        captures = await asyncio.to_thread(self._read_captures)
        body = b"[" + b",".join(c.to_json() for c in captures) + b"]"
        return web.Response(body=body, content_type="application/json")

    async def _handle_hot_blocks(self, request: web.Request) -> web.StreamResponse:
        return web.Response(text=self._get_hot_blocks())

    async def _handle_outcome(self, request: web.Request) -> web.StreamResponse:
        """400 for what cannot be asked, 421 on a node that does not lead, 503 where nobody can tell now."""
        try:
            result = await self._resolve_outcome(request.query)
        except HoldfastError as error:
            return _build_error_response(error)
        return web.Response(body=result.to_json(), content_type="application/json")

    async def _resolve_outcome(self, query: Mapping[str, str]) -> OutcomeResult:
        epoch_text, lsn = query.get("epoch"), query.get("lsn")
        epoch = None if epoch_text is None else parse_epoch(epoch_text)
        if ("xid" in query) == ("token" in query) or ("xid" in query and lsn is not None):
            raise ConfigurationError(
                "ask for /outcome?xid=XID or /outcome?token=TOKEN, with &epoch=N if the epoch is known; with a token "
                "&lsn=LSN may say where it was written"
            )
        xid = parse_xid(query["xid"]) if "xid" in query else None
        lookup = None if xid is not None else AppTokenQuery(parse_token(query["token"]), epoch, parse_lsn(lsn))
        if self._resolver is None:
            raise NotPrimaryError("a witness has no transactions: ask the agent of the primary")
        if lookup is not None:
            return await self._resolver.resolve_application_token(lookup)
        assert xid is not None
        return await self._resolver.resolve_xid(xid, epoch)

    async def _handle_token_outcomes(self, request: web.Request) -> web.StreamResponse:
        """The same for a list of questions about tokens."""
        try:
            lookups = parse_token_queries(await request.read())
            if self._resolver is None:
                raise NotPrimaryError("a witness has no transactions: ask the agent of the primary")
            results = await self._resolver.resolve_tokens(lookups)
        except HoldfastError as error:
            return _build_error_response(error)
        return web.Response(body=serialize_token_results(results), content_type="application/json")

    async def _handle_replication(self, request: web.Request) -> web.StreamResponse:
        try:
            if self._sample_replication is None:
                raise NotPrimaryError("a witness has no WAL: ask the agent of the primary")
            progress = await self._sample_replication()
        except HoldfastError as error:
            return _build_error_response(error)
        return web.json_response(text=progress.model_dump_json())

    def _handle_fresh(self) -> web.Response:
        epoch = self._backend.build_report().cluster_epoch
        return web.json_response({"epoch": epoch, "fresh_for_ms": self._backend.fresh_for_ms()})

    def _wrap_control_handler(self, operation: ControlHandler) -> Handler:
        """Answer 409 if the order is refused, 400 if it cannot be understood, 503: ask another."""

        async def handler(request: web.Request) -> web.StreamResponse:
            if not self._backend.has_polled():  # it would take what it does not know yet for what is not there
                return web.json_response({"ok": False, "message": NOT_READY_MESSAGE}, status=503)
            try:
                body = json.loads(await request.text() or "{}")
            except json.JSONDecodeError:
                body = None
            if not isinstance(body, dict):
                message = 'the body must be a JSON object, such as {"to": "n2"} or {}'
                return web.json_response({"ok": False, "message": message}, status=400)
            context_token = CURRENT_REQUESTER.set(_identify_requester(request))
            try:
                ok, message = await operation(body)
            except ConfigurationError as error:
                return web.json_response({"ok": False, "message": str(error)}, status=400)
            finally:
                CURRENT_REQUESTER.reset(context_token)
            return web.json_response({"ok": ok, "message": message}, status=200 if ok else 409)

        return handler

    async def _handle_switchover(self, body: dict[str, Any]) -> ControlResult:
        to, at_ms, control = body.get("target"), body.get("at_ms"), self._backend.control
        field_types = {"target": (str, type(None)), "dry_run": (bool,), "cancel": (bool,), "at_ms": (int, type(None))}
        if any(name not in field_types or not isinstance(value, field_types[name]) for name, value in body.items()):
            raise ConfigurationError(
                'the body must be JSON such as {"to": "n2"}, with "dry_run": true, "at_ms": 1795260000000 or '
                '"cancel": true if wanted'
            )
        if body.get("cancel"):
            return await control.cancel_scheduled_switchover()
        if body.get("dry_run"):
            return control.dry_run_switchover(to)
        if at_ms is not None:
            return await control.schedule_switchover(PlannedSwitchover(to, at_ms))
        return await control.switchover(to)

    async def _handle_approve(self, body: dict[str, Any]) -> ControlResult:
        return await self._backend.control.approve()

    async def _handle_lease_grant(self, body: dict[str, Any]) -> ControlResult:
        leader, epoch = Member.parse(str(body.get("leader"))), body.get("epoch")
        duration_ms = body.get("duration_ms", 0)
        if leader is None or not isinstance(epoch, int) or not isinstance(duration_ms, int):
            raise ConfigurationError(
                'the body must be JSON such as {"leader": "n1_0123abcd", "epoch": 3, "for_ms": 3000}'
            )
        if duration_ms > MAX_LEASE_MS:
            raise ConfigurationError(f"for_ms: no lease is longer than {MAX_LEASE_MS}")
        granted = self._backend.grant_lease(leader, epoch, duration_ms)
        return granted, "promised_epoch" if granted else "this node knows of another leader or epoch"


def _build_error_response(error: HoldfastError) -> web.Response:
    status = {ConfigurationError: 400, NotPrimaryError: 421}.get(type(error), 503)
    return web.json_response({"ok": False, "message": str(error)}, status=status)


def _identify_requester(request: web.Request) -> Requester:
    return Requester(
        _sanitize_header(request, USER_HEADER) or "somebody",
        request.remote or "an unknown address",
        _sanitize_header(request, ORIGIN_HEADER) or None,
    )


def _sanitize_header(request: web.Request, header: str) -> str:
    return "".join(c for c in request.headers.get(header, "") if c.isprintable())[:MAX_USER_LENGTH]
