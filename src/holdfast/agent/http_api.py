"""The agent's HTTP API, used by peers, proxies, operators and load balancers.

`holdfast.agent.api_operations` describes the routes. The handlers of operator requests are in
`holdfast.agent.operator_requests`, and services add their own routes through an `Assembly`.
"""

import asyncio
import contextlib
import json
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Protocol

from aiohttp import web

from holdfast.agent.api_operations import OPERATIONS, SIDECAR_PATHS
from holdfast.agent.operator_requests import (
    CONCURRENT_CHANGE_MESSAGE,
    CURRENT_REQUESTER,
    IS_REQUESTER_CONNECTED,
    NOT_READY_MESSAGE,
    ClusterControl,
)
from holdfast.agent.role_lookup import SERVED_ROLES
from holdfast.agent.sidecars import SidecarTokens
from holdfast.api.monitoring.agent_metrics import NODE_METRICS, NodeMetricsSource
from holdfast.api.monitoring.exposition import HEADERS, render_metrics
from holdfast.api.monitoring.policy_metrics import POLICY_METRICS
from holdfast.api.monitoring.tls_metrics import TLS_METRICS
from holdfast.api.openapi import add_openapi_page
from holdfast.api.service import (
    NotPrimaryError,
    ServiceRoute,
    build_error_response,
    identify_requester,
    list_feature_routes,
)
from holdfast.core.config.settings import ApiSettings
from holdfast.core.config.timeouts import HTTP_KEEPALIVE_S, MAX_LEASE_MS
from holdfast.core.model.cluster_state import Member
from holdfast.core.model.drain import SESSIONS_PATH, AffectedSessions, DrainOptions
from holdfast.core.model.errors import (
    ConfigurationError,
    HoldfastError,
    HostEnvironmentError,
    PostgresError,
    RefusedError,
    StoredStateError,
)
from holdfast.core.model.event import Event, HlcTimestamp
from holdfast.core.model.node_report import REPORT_STREAM_PATH, NodeReport
from holdfast.core.model.replication_progress import ReplicationProgress
from holdfast.core.model.requester import CLOCK_HEADER, EPOCH_HEADER
from holdfast.core.model.role_lookup import LOGIN_PATHS
from holdfast.core.model.scheduled_switchover import PlannedSwitchover
from holdfast.ha.growth import MemberAnnouncement
from holdfast.ha.health_checks import STALE_DATA, HealthCondition, find_finding, measure_replay_lag_bytes
from holdfast.ha.observation import Observation
from holdfast.system.http_server import (
    Handler,
    HttpRoute,
    HttpServer,
    LoadBalancerCheck,
    PublicHandler,
    cache_under_load,
    has_valid_token,
    report_liveness,
)
from holdfast.system.security.tls import get_server_context, read_expiry
from holdfast.system.security.tokens import Tokens
from holdfast.system.sockets import LISTEN_BACKLOG, listen


class ApiBackend(Protocol):
    """The agent or witness behind the API."""

    def build_report(self) -> NodeReport: ...

    @property
    def observation(self) -> Observation | None:
        """The input of the latest HA loop iteration; None before the first."""

    def recent_events(self) -> tuple[Event, ...]:
        """Return the events that this process recorded recently, oldest first."""

    def has_polled(self) -> bool:
        """Return whether the HA loop has run. Before that, the status "absent" could depose a healthy primary."""

    def serves_writes(self) -> bool: ...

    def serves_reads(self) -> bool: ...

    def fresh_for_ms(self) -> int:
        """Return the read lease: how long no other node can be primary, by quorum or lease. 0 if there is none."""

    def is_healthy(self) -> bool:
        """Return whether there is no alarm and PostgreSQL (on a witness, the DCS) responds."""

    def is_ready(self) -> bool:
        """Return whether the cluster can rely on this member while another one is stopped."""

    def receive_announcement(self, announcement: MemberAnnouncement) -> None:
        """Stop serving alone if the announcement shows that the cluster has grown."""

    def grant_lease(self, leader: Member, epoch: int, duration_ms: int) -> bool:
        """Promise a leader that cannot reach the DCS to join no election for a time; return False if impossible."""

    @property
    def control(self) -> ClusterControl: ...


_UNIT_BYTES = {"": 1, "B": 1, "kB": 1024, "MB": 1024**2, "GB": 1024**3, "TB": 1024**4}
_SIZE = re.compile(rf"([0-9]{{1,20}}(?:\.[0-9]+)?) ?({'|'.join(_UNIT_BYTES)})")

ControlResult = tuple[bool, str]
"""Whether an operator request was accepted, and the message for the operator."""
ControlHandler = Callable[[dict[str, Any]], Awaitable[ControlResult]]


class AgentApi:
    """The HTTP server. Health checks and metrics are public; operator requests and client data require a token."""

    def __init__(
        self,
        settings: ApiSettings,
        token: str | Tokens,
        backend: ApiBackend,
        routes: Sequence[ServiceRoute],
        *,
        events: Mapping[str, int],
        clock: Callable[[], HlcTimestamp] | None = None,
        read_token: str | Tokens | None = None,
        progress: Callable[[], Awaitable[ReplicationProgress]] | None = None,
        feature_metrics: Callable[[], bytes] = bytes,
    ) -> None:
        """Create the server without listening.

        ``token`` authorizes every route, ``read_token`` only those that change nothing and return no table data.
        ``events`` holds event counts by kind. ``clock`` timestamps responses. ``progress`` samples replication for
        proxies that verify commits. ``feature_metrics`` renders more metrics.
        """
        self._settings = settings
        self._operator_tokens = Tokens(token)
        self._read_tokens = Tokens(token) if read_token is None else Tokens(token, read_token)
        self._backend = backend
        self._clock = clock
        self._sample_replication = progress
        self._event_counts = events
        self._feature_metrics = feature_metrics
        self._report_streams: set[asyncio.Transport] = set()
        self._exposition = cache_under_load(self._render_metrics)
        service_routes = [
            HttpRoute(method, path, handler, self._operator_tokens if needs_cluster_token else self._read_tokens)
            for method, path, handler, needs_cluster_token in routes
        ]
        self._sidecars = SidecarTokens(settings.sidecar_file)
        self._login_tokens = self._operator_tokens
        if settings.auth_token_file is not None:
            self._login_tokens = Tokens(token, Tokens.from_file(settings.auth_token_file, "api.auth_token_file"))
        self._proxy_tokens = Tokens(self._read_tokens, self._sidecars)
        all_routes = list(map(self._admit_proxies, self._list_routes() + service_routes))
        self.server = HttpServer(self._list_pages(), all_routes, self._clock_headers)
        operations = OPERATIONS | {route.name: route.operation for route in list_feature_routes()}
        read_only = (self._read_tokens, self._proxy_tokens)
        add_openapi_page(self.server, "Holdfast agent", operations, lambda route: route.tokens not in read_only)

    def _admit_proxies(self, route: HttpRoute) -> HttpRoute:
        """Let the sidecars use a route that proxies need, and let all proxies look up roles."""

        async def handle_login(request: web.Request) -> web.StreamResponse:
            authorization = request.headers["Authorization"]
            is_unlimited = has_valid_token(authorization, self._login_tokens)
            SERVED_ROLES.set(None if is_unlimited else self._sidecars.list_roles(authorization))
            return await route.handler(request)

        if route.path in LOGIN_PATHS:
            return replace(route, handler=handle_login, tokens=Tokens(self._login_tokens, self._sidecars))
        is_needed = route.path in SIDECAR_PATHS and route.tokens is self._read_tokens
        return replace(route, tokens=self._proxy_tokens) if is_needed else route

    def _list_pages(self) -> dict[str, PublicHandler]:
        """Return the routes that need no token. They only report state that is in memory."""
        backend = self._backend
        return {
            "/primary": LoadBalancerCheck(lambda _: self._build_status_response(backend.serves_writes)),
            "/replica": LoadBalancerCheck(self._check_replica),
            "/health": LoadBalancerCheck(
                lambda _: self._build_status_response(backend.is_healthy, {HealthCondition.HA_LOOP_STALLED})
            ),
            "/live": report_liveness,
            "/ready": lambda: self._build_status_response(backend.is_ready, {HealthCondition.HA_LOOP_STALLED}),
            "/fresh": self._handle_fresh,
            "/node": self._after_first_poll(lambda: web.json_response(body=backend.build_report().to_json())),
            "/policy": self._after_first_poll(self._handle_policy),
            "/metrics": self._after_first_poll(lambda: web.Response(body=self._exposition(), headers=HEADERS)),
        }

    def _list_routes(self) -> list[HttpRoute]:
        control = self._backend.control
        read_tokens = self._read_tokens
        operator_tokens = self._operator_tokens
        return [
            HttpRoute("GET", "/events", self._handle_events, read_tokens),
            HttpRoute("GET", "/replication", self._handle_replication, read_tokens),
            HttpRoute("GET", REPORT_STREAM_PATH, self._stream_reports, operator_tokens),
            HttpRoute("GET", SESSIONS_PATH, self._handle_sessions, operator_tokens),
            HttpRoute("POST", "/switchover", self._wrap_control_handler(self._handle_switchover), operator_tokens),
            HttpRoute("POST", "/policy", self._wrap_control_handler(control.set_policy), operator_tokens),
            HttpRoute("POST", "/authorize", _confirm_operator_right, operator_tokens),
            HttpRoute("POST", "/membership", self._wrap_control_handler(control.change_node), operator_tokens),
            HttpRoute("POST", "/region", self._wrap_control_handler(control.change_region), operator_tokens),
            HttpRoute("POST", "/approve", self._wrap_control_handler(self._handle_approve), operator_tokens),
            HttpRoute("POST", "/ramp", self._wrap_control_handler(control.control_ramp), operator_tokens),
            HttpRoute(
                "POST", "/quarantine", self._wrap_control_handler(control.review_quarantined_query), operator_tokens
            ),
            HttpRoute("POST", "/announce", self._wrap_control_handler(self._handle_announcement), operator_tokens),
            HttpRoute("POST", "/lease-grant", self._wrap_control_handler(self._handle_lease_grant), operator_tokens),
        ]

    async def start(self) -> None:
        """Start listening. Raises HostEnvironmentError if the address is unavailable."""
        await _start_server(self.server, self._settings)

    async def stop(self) -> None:
        for transport in self._report_streams:  # the server would wait for them, and the peers for a timeout
            transport.abort()
        await self.server.stop()

    def _clock_headers(self) -> dict[str, str]:
        return {} if self._clock is None else {CLOCK_HEADER: str(self._clock())}

    def _build_status_response(
        self, predicate: Callable[[], bool], unless: Collection[HealthCondition] = ()
    ) -> web.Response:
        report = self._backend.build_report()
        body = {"node": report.node, "status": report.status.value, "epoch": report.cluster_epoch}
        return web.json_response(body, status=200 if predicate() and find_finding(report, unless) is None else 503)

    def _check_replica(self, query: Mapping[str, str]) -> web.Response:
        if "lag" not in query:
            return self._build_status_response(self._backend.serves_reads, STALE_DATA)
        size = _SIZE.fullmatch(query["lag"])
        if size is None:
            message = "invalid value for lag: give a number of bytes, or a size such as 16kB, 64MB or 1GB"
            return web.json_response({"ok": False, "message": message}, status=400)
        is_current = partial(self._serves_reads_within, float(size[1]) * _UNIT_BYTES[size[2]])
        return self._build_status_response(is_current, STALE_DATA | {HealthCondition.HA_LOOP_STALLED})

    def _serves_reads_within(self, max_lag_bytes: float) -> bool:
        observation = self._backend.observation
        if observation is None or not self._backend.serves_reads():
            return False
        lag_bytes = measure_replay_lag_bytes(observation, self._backend.build_report())
        return lag_bytes is not None and lag_bytes <= max_lag_bytes

    def _render_metrics(self) -> bytes:
        backend = self._backend
        node = NodeMetricsSource(
            backend.build_report(), backend.serves_writes(), backend.serves_reads(), self._event_counts
        )
        others = render_metrics(TLS_METRICS, read_expiry(self._settings.tls)) + self._feature_metrics()
        return render_metrics(NODE_METRICS, node) + render_metrics(POLICY_METRICS, backend.control.policy()) + others

    def _after_first_poll(self, page: PublicHandler) -> PublicHandler:
        text = "the agent has not polled its server yet\n"
        return lambda: page() if self._backend.has_polled() else web.Response(status=503, text=text)

    def _handle_policy(self) -> web.Response:
        control = self._backend.control
        if control.is_policy_unreadable:
            return web.Response(status=503, text="the agent cannot read the policy: see its log\n")
        return web.json_response(body=control.policy().to_json())

    async def _stream_reports(self, request: web.Request) -> web.StreamResponse:
        """Send a line with the clock and a new report, first unasked and then once for each message."""
        transport = request.transport
        if transport is None or not self._backend.has_polled():
            return web.Response(status=503, text=NOT_READY_MESSAGE)
        socket = web.WebSocketResponse(compress=False, receive_timeout=HTTP_KEEPALIVE_S)
        self._report_streams.add(transport)
        try:
            with contextlib.suppress(OSError):  # the peer has disconnected, or has been idle
                await socket.prepare(request)
                while not socket.closed:
                    clock = self._clock_headers().get(CLOCK_HEADER, "")
                    await socket.send_bytes(f"{clock}\n".encode() + self._backend.build_report().to_json())
                    await socket.receive()
        finally:
            self._report_streams.discard(transport)
        return socket

    async def _handle_events(self, request: web.Request) -> web.StreamResponse:
        lines = b"\n".join(event.to_json() for event in self._backend.recent_events())
        return web.Response(body=lines, content_type="application/x-ndjson")

    async def _handle_sessions(self, request: web.Request) -> web.StreamResponse:
        if "work" in request.query:
            try:
                work = await self._backend.control.list_slow_work()
            except PostgresError as error:
                return web.Response(status=503, text=f"could not list the sessions: {error}\n")
            return web.json_response(body=AffectedSessions((), work).to_json())
        lines = await self._backend.control.describe_sessions(changes_primary="switchover" in request.query)
        blocked = self._backend.control.list_blocked_standbys()
        return web.json_response(body=AffectedSessions(tuple(lines), blocked_standbys=tuple(blocked)).to_json())

    async def _handle_replication(self, request: web.Request) -> web.StreamResponse:
        try:
            if self._sample_replication is None:
                raise NotPrimaryError("a witness has no WAL: ask the agent of the primary")
            progress = await self._sample_replication()
        except HoldfastError as error:
            return build_error_response(error)
        return web.json_response(text=progress.model_dump_json())

    def _handle_fresh(self) -> web.Response:
        epoch = self._backend.build_report().cluster_epoch
        return web.json_response({"epoch": epoch, "fresh_for_ms": self._backend.fresh_for_ms()})

    def _wrap_control_handler(self, operation: ControlHandler) -> Handler:
        """Wrap ``operation`` to return 409 if it is refused, 400 if it is malformed, and 503 during startup."""

        async def handler(request: web.Request) -> web.StreamResponse:
            if not self._backend.has_polled():  # state that is not loaded yet would be mistaken for missing
                return web.json_response({"ok": False, "message": NOT_READY_MESSAGE}, status=503)
            try:
                body = json.loads(await request.text() or "{}")
            except ValueError:  # also invalid UTF-8
                body = None
            if not isinstance(body, dict):
                message = 'the body must be a JSON object, such as {"target": "n2"} or {}'
                return web.json_response({"ok": False, "message": message}, status=400)
            epoch = str(self._backend.control.epoch)
            if request.headers.get(EPOCH_HEADER, epoch) != epoch:
                return web.json_response({"ok": False, "message": CONCURRENT_CHANGE_MESSAGE}, status=409)
            IS_REQUESTER_CONNECTED.set(lambda: request.transport is not None)
            context_token = CURRENT_REQUESTER.set(identify_requester(request))
            try:
                ok, message = await operation(body)
            except ConfigurationError as error:
                return web.json_response({"ok": False, "message": str(error)}, status=400)
            except RefusedError as error:
                return web.json_response({"ok": False, "message": str(error), "code": error.code}, status=409)
            finally:
                CURRENT_REQUESTER.reset(context_token)
            return web.json_response({"ok": ok, "message": message, "code": ""}, status=200 if ok else 409)

        return handler

    async def _handle_switchover(self, body: dict[str, Any]) -> ControlResult:
        to = body.get("target")
        at_ms = body.get("at_ms")
        control = self._backend.control
        field_types: dict[str, tuple[type, ...]] = {
            "target": (str, type(None)),
            "dry_run": (bool,),
            "cancel": (bool,),
            "at_ms": (int, type(None)),
            "force": (bool,),
            "lose_slots": (bool,),
            "drain": (dict,),
        }
        force = bool(body.get("force"))
        lose_slots = bool(body.get("lose_slots"))
        if any(name not in field_types or not isinstance(value, field_types[name]) for name, value in body.items()):
            raise ConfigurationError(
                'the body must be JSON such as {"target": "n2"}, optionally with "dry_run": true, "force": true, '
                '"lose_slots": true, "drain": {"wait_timeout_s": 600}, "at_ms": 1795260000000 or "cancel": true'
            )
        drain = DrainOptions.from_body(body)
        if body.get("cancel"):
            return await control.cancel_scheduled_switchover()
        if body.get("dry_run"):
            return await control.dry_run_switchover(to, force=force, lose_slots=lose_slots, drain=drain)
        if at_ms is not None:
            return await control.schedule_switchover(PlannedSwitchover(to, at_ms, force, lose_slots, drain))
        return await control.switchover(to, force=force, lose_slots=lose_slots, drain=drain)

    async def _handle_approve(self, body: dict[str, Any]) -> ControlResult:
        return await self._backend.control.approve()

    async def _handle_announcement(self, body: dict[str, Any]) -> ControlResult:
        try:
            announcement = MemberAnnouncement.from_json(json.dumps(body).encode())
        except StoredStateError as error:
            raise ConfigurationError(str(error)) from error
        self._backend.receive_announcement(announcement)
        return True, "announcement received"

    async def _handle_lease_grant(self, body: dict[str, Any]) -> ControlResult:
        # Nodes can share a certificate, so TLS does not show that another one has taken over a voter's address.
        if body.get("api_url", self._settings.url) != self._settings.url:
            return False, f"the request is meant for another voter: this is {self._settings.url}"
        leader = Member.parse(str(body.get("leader")))
        epoch = body.get("epoch")
        duration_ms = body.get("duration_ms", 0)
        if leader is None or not isinstance(epoch, int) or not isinstance(duration_ms, int):
            raise ConfigurationError(
                'the body must be JSON such as {"leader": "n1_0123abcd", "epoch": 3, "duration_ms": 3000}'
            )
        if duration_ms > MAX_LEASE_MS:
            raise ConfigurationError(f"duration_ms must not exceed {MAX_LEASE_MS}")
        granted = self._backend.grant_lease(leader, epoch, duration_ms)
        return granted, "lease granted" if granted else "this node has a different leader or epoch"


async def _confirm_operator_right(request: web.Request) -> web.Response:
    return web.json_response({"ok": True, "message": "the token has the operator right"})


async def _start_server(server: HttpServer, settings: ApiSettings) -> None:
    tls = get_server_context(settings.tls)
    addresses = settings.bound_addresses
    try:
        await server.start(await listen(addresses, settings.port, LISTEN_BACKLOG), tls)
    except OSError as error:
        await server.stop()
        raise HostEnvironmentError(
            f"api.host and api.port: cannot listen on {','.join(addresses)}:{settings.port} "
            f"({error.strerror}): stop the process that uses it, or choose another api.port or listen_addresses"
        ) from error


@contextlib.asynccontextmanager
async def serve_probes(settings: ApiSettings) -> AsyncIterator[None]:
    """Report an agent that cannot be assembled yet as live, but not ready. Raises like `AgentApi.start`."""
    server = HttpServer({"/live": report_liveness, "/ready": lambda: web.Response(status=503)})
    await _start_server(server, settings)
    try:
        yield
    finally:
        await server.stop()
