"""HTTP transport for etcd's JSON gateway: endpoint failover, timeouts, TLS and authentication.

A stream is one HTTP/1.1 request whose body stays open, for a watch's progress requests or for lease renewals. It needs
``Connection: close``, or Go's server reads the whole body before responding. ``Grpc-Metadata-Hasleader`` makes a member
without a leader reject requests and end its streams, instead of staying silent in a minority partition.
"""

import asyncio
import base64
import contextlib
import errno
import json
import random
import ssl
from base64 import b64encode
from collections import defaultdict
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self
from urllib.parse import unquote_to_bytes

import aiohttp
import structlog
from aiohttp.connector import Connection

from holdfast.core.config.settings import DcsSettings
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.deadline import Backoff
from holdfast.core.model.errors import ConfigurationError, DcsUnavailableError, HoldfastError, HostEnvironmentError
from holdfast.core.model.etcd_facts import EtcdMember
from holdfast.dcs.etcd_users import PASSWORD_SETTINGS, PROXY, SIDECAR, derive_user, list_setup_requests
from holdfast.dcs.etcd_version import is_supported, parse_version, survives_kill
from holdfast.system import schedule
from holdfast.system.account import confine, read_confined
from holdfast.system.resolver import learn_address
from holdfast.system.security.file_cache import FileCache
from holdfast.system.security.http_client import refuse_proxy
from holdfast.system.security.tls import (
    ReloadingContext,
    check_validity_period,
    create_verifying_context,
    describe_certificate_defect,
)
from holdfast.system.tasks import cancel_and_wait
from holdfast.system.waiting import Wait

JsonObject = dict[str, Any]

# gRPC status codes, as the gateway shows them
NOT_FOUND = 5
PERMISSION_DENIED = 7
RESOURCE_EXHAUSTED = 8
OUT_OF_RANGE = 11
_UNAUTHENTICATED = 16
_INDETERMINATE_CODES = frozenset({1, 2, 4, 10, 13, 14})
"""Cancelled, unknown, deadline, aborted, internal, unavailable: the request may or may not have taken effect."""

RENEWAL_PATH = "/v3/lease/keepalive"
_HEDGEABLE_PATHS = frozenset({"/v3/kv/range", RENEWAL_PATH, "/v3/cluster/member/list"})
"""Requests that may be sent to two endpoints at once, because a late duplicate is harmless."""

_LIVENESS_REQUEST: JsonObject = {"key": b64encode(b"/holdfast/").decode(), "count_only": True}
"""A linearizable read, which a partitioned member cannot answer."""

_QUIET_REFRESH_FACTOR = 10
"""Multiple of ``dcs_member_refresh_interval_ms`` that applies while nothing happens."""

_STALE_TOKEN = ("invalid auth token", "revision of auth store is old")
_ELECTION = ("no leader", "leader changed")
_LEARNER = "not supported for learner"
_AUTH_DISABLED = "authentication is not enabled"
_AUTH_REQUIRED = "user name is empty"

_log = structlog.get_logger(__name__)


class AuthDisabledError(ConfigurationError):
    """A login to an etcd whose authentication is disabled."""


class EtcdRejectedError(Exception):
    """A request that etcd rejected without effect. Internal to this package."""

    def __init__(self, code: int, message: str) -> None:
        super().__init__(message)
        self.code = code
        self.message = message


class StreamBrokenError(Exception):
    """A stream that ended or timed out. Internal to this package."""


class _EndpointError(Exception):
    """Failure of one endpoint. ``setup_error`` is raised instead if no request has ever succeeded."""

    def __init__(self, reason: str, *, maybe_delivered: bool, setup_error: HoldfastError | None = None) -> None:
        super().__init__(reason)
        self.maybe_delivered = maybe_delivered
        self.setup_error = setup_error


@dataclass(frozen=True, slots=True)
class EtcdResponse:
    """A response and the endpoint that sent it."""

    body: JsonObject
    endpoint: str

    @property
    def revision(self) -> int:
        return int(self.body.get("header", {}).get("revision", 0))


class _MemberConnector(aiohttp.TCPConnector):
    """A connector that does not take a proxy for the etcd member on the same host."""

    async def connect(self, req: aiohttp.ClientRequest, *arguments: Any, **options: Any) -> Connection:
        connection = await super().connect(req, *arguments, **options)
        refuse_proxy(connection)
        return connection


class EtcdGateway:
    """Client that prefers the endpoint which responded last."""

    def __init__(
        self, settings: DcsSettings, timeouts: Timeouts, cluster: str | None = None, *, reuses_connections: bool = True
    ) -> None:
        """Raise `ConfigurationError` if the certificates or the password are unusable.

        ``dcs.enable_auth`` takes effect only with the name of the ``cluster``, on which the permissions depend.
        """
        self._cluster = cluster
        self._reuses_connections = reuses_connections
        self._settings = settings
        self._timeouts = timeouts
        self._endpoints = settings.endpoints
        for endpoint in settings.endpoints:
            learn_address(endpoint)
        # A sidecar has no member on its host. If all chose the same one, they would all reconnect when it fails.
        self._preferred = random.randrange(len(settings.endpoints)) if settings.user == SIDECAR else 0
        self._local_endpoint = settings.endpoints[self._preferred] if settings.managed else ""
        """``holdfast init`` lists a host's own member first."""
        files = settings.ca_file, settings.cert_file, settings.key_file
        contexts = FileCache(files, lambda: build_tls_context(settings))
        first = contexts.get()
        self._ssl = None if first is None else ReloadingContext(lambda: contexts.get() or first)
        self._session: aiohttp.ClientSession | None = None
        self._versions: dict[str, str] = {}
        self._last_response_at: dict[str, float] = {}
        self._request_timeouts: defaultdict[str, Backoff] = defaultdict(
            lambda: Backoff(timeouts.dcs_request_timeout_ms / 1000, max_factor=4)
        )
        self._hedge_delay = Backoff(timeouts.dcs_hedge_delay_ms / 1000)
        """Longer while responses are slow, because each abandoned request costs both sides another TLS handshake."""
        self._token: str | None = None
        self._login_locks = defaultdict[str, asyncio.Lock](asyncio.Lock)
        """One for each endpoint, so that a login at an unresponsive member does not delay a hedged request."""
        self._renewal_streams: dict[str, GatewayStream] = {}
        """By endpoint, the streams on which every renewal has been answered."""
        self._renewal_locks = defaultdict[str, asyncio.Lock](asyncio.Lock)
        self._has_succeeded = False
        self._member_task: asyncio.Task[None] | None = None
        self._quiet_intervals = 0
        self._checked_password: str | None = None
        self.members: tuple[EtcdMember, ...] = ()
        """The last result of `list_members`."""
        self.closed = False
        if settings.user is not None:
            self._read_password()
        elif settings.password_file is not None:
            raise ConfigurationError("dcs.password_file is set but dcs.user is not: set both, or neither")

    async def call(self, path: str, body: JsonObject, *, idempotent: bool = True) -> EtcdResponse:
        """POST ``body`` to each endpoint in turn until one responds.

        A read or a lease renewal is *hedged*: while one endpoint is slow, it is also sent to the next. A write goes to
        an endpoint that has responded recently and, unless it is ``idempotent``, is retried only if it cannot have been
        delivered. Raises `EtcdRejectedError`, `DcsUnavailableError` or, until the first success, `ConfigurationError`
        or `HostEnvironmentError`.
        """
        if path in _HEDGEABLE_PATHS:
            return await self._call_hedged(path, body)
        if len(self._endpoints) > 1 and self._is_idle(self._endpoints[self._preferred]):
            await self._call_hedged("/v3/kv/range", _LIVENESS_REQUEST)
        failures: list[_EndpointError] = []
        for endpoint in self._order_endpoints():
            try:
                return await self._call_endpoint(endpoint, path, body)
            except _EndpointError as failure:
                failures.append(failure)
                self.rotate_endpoint(endpoint)
                if failure.maybe_delivered and not idempotent:
                    break
        raise self._summarize_errors(failures)

    async def _call_hedged(self, path: str, body: JsonObject) -> EtcdResponse:
        """Try the next endpoint without cancelling a slow one, and return the first response.

        Members that are electing a leader are asked again for as long as another endpoint is awaited. That one is
        probably the lost leader, whose timeout would otherwise delay the caller beyond the end of the election.
        """
        untried = list(self._order_endpoints())
        in_flight: dict[asyncio.Task[EtcdResponse], str] = {}
        failures: dict[str, _EndpointError] = {}
        try:
            while untried or set(in_flight.values()).difference(failures):
                if untried:
                    endpoint = untried.pop(0)
                    in_flight[asyncio.create_task(self._call_endpoint(endpoint, path, body))] = endpoint
                hedge_delay_s = self._hedge_delay.current_s if untried else None
                done, _ = await asyncio.wait(in_flight, timeout=hedge_delay_s, return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    endpoint = in_flight.pop(task)
                    try:
                        return task.result()
                    except _EndpointError as failure:
                        failures[endpoint] = failure
                        if any(text in str(failure) for text in _ELECTION):
                            in_flight[asyncio.create_task(self._call_again(endpoint, path, body))] = endpoint
                        self.rotate_endpoint(endpoint)
        finally:
            await cancel_and_wait(*in_flight)
        raise self._summarize_errors(list(failures.values()))

    async def _call_again(self, endpoint: str, path: str, body: JsonObject) -> EtcdResponse:
        await schedule.back_off(self._timeouts.dcs_retry_interval_ms / 1000)
        return await self._call_endpoint(endpoint, path, body)

    async def _call_endpoint(self, endpoint: str, path: str, body: JsonObject) -> EtcdResponse:
        started_s = asyncio.get_running_loop().time()
        try:
            async with Wait(self._request_timeouts[endpoint]):
                payload = await self._post_authenticated(endpoint, path, body)
        except (TimeoutError, aiohttp.ClientError, OSError, _EndpointError) as error:
            raise self._classify(endpoint, error) from error
        self._has_succeeded = True
        if endpoint in self._endpoints:  # the members may have changed meanwhile
            self._preferred = self._endpoints.index(endpoint)
        self._last_response_at[endpoint] = asyncio.get_running_loop().time()
        self._hedge_delay.record_response(self._last_response_at[endpoint] - started_s)
        return EtcdResponse(payload, endpoint)

    async def list_members(self) -> tuple[EtcdMember, ...]:
        """Return the member list of an endpoint that has a leader. Raises like `call`."""
        response = await self.call("/v3/cluster/member/list", {})
        self.members = tuple(
            EtcdMember(
                id=str(member["ID"]),
                name=member.get("name", ""),
                client_urls=tuple(member.get("clientURLs", ())),
                is_learner=bool(member.get("isLearner")),
                peer_urls=tuple(member.get("peerURLs", ())),
            )
            for member in response.body.get("members", ())
        )
        return self.members

    async def check_endpoint(self, endpoint: str, key: str) -> None:
        """Read ``key`` at any one member, without a timeout. Raises `DcsUnavailableError` or `ConfigurationError`.

        The login is repeated only if the password has changed, in the file or in etcd, which then revokes the token:
        each login is a write to the Raft log, and etcd logs the expiry of its token.
        """
        password = None if self._settings.user is None else self._read_password()
        if password != self._checked_password:
            self._checked_password = password
            self._token = None
        request = {"key": b64encode(key.encode()).decode(), "count_only": True}
        try:
            await self._post_authenticated(endpoint, "/v3/kv/range", request)
        except (aiohttp.ClientError, OSError) as error:
            raise DcsUnavailableError(str(error) or type(error).__name__) from error
        except (_EndpointError, EtcdRejectedError) as error:
            self._token = None
            raise DcsUnavailableError(str(error).removeprefix(f"{endpoint}: ")) from error
        except asyncio.CancelledError:
            self._token = None  # see `_summarize_errors`
            raise

    def follow_members(self) -> None:
        """With ``dcs.managed``, keep the endpoints equal to etcd's members, and prefer the local one, until `close`.

        Call this again for each key that an agent or a command writes. Holdfast changes no member without one.
        """
        self._quiet_intervals = 0
        if self._settings.managed and self._member_task is None:
            self._member_task = asyncio.create_task(self._refresh_endpoints())

    async def _refresh_endpoints(self) -> None:
        while not self.closed:
            await schedule.delay(self._timeouts.dcs_member_refresh_interval_ms / 1000)
            self._quiet_intervals += 1
            is_at_home = self._endpoints[self._preferred] == self._local_endpoint
            if is_at_home and self._quiet_intervals > 2 and self._quiet_intervals % _QUIET_REFRESH_FACTOR:
                continue
            try:
                members = await self.list_members()
            except HoldfastError, EtcdRejectedError:
                self._quiet_intervals = 0
                continue  # the watch reports it
            # Former members are dropped, because after a forced failover they can form a second etcd cluster.
            urls = {url for member in members for url in member.client_urls}
            if not all(member.client_urls for member in members):  # one has not started yet
                urls.update(self._endpoints)
            if urls and urls != set(self._endpoints):
                kept = [endpoint for endpoint in self._order_endpoints() if endpoint in urls]
                self._endpoints = (*kept, *sorted(urls.difference(kept)))
                self._preferred = 0
                _log.info("dcs.endpoints_changed", endpoints=self._endpoints)
            await self._return_to_local_member()

    async def _return_to_local_member(self) -> None:
        """Prefer this host's member again once it responds, because any other one can fail with the primary."""
        if self._local_endpoint in self._order_endpoints()[1:]:
            with contextlib.suppress(_EndpointError, EtcdRejectedError, HoldfastError):
                await self._call_endpoint(self._local_endpoint, "/v3/kv/range", _LIVENESS_REQUEST)

    def should_leave(self, endpoint: str) -> bool:
        """Return whether a stream should move from ``endpoint``, because this host's member is responding again."""
        preferred = self._endpoints[self._preferred]
        return preferred == self._local_endpoint and preferred != endpoint and not self._is_idle(preferred)

    def _order_endpoints(self) -> tuple[str, ...]:
        return self._endpoints[self._preferred :] + self._endpoints[: self._preferred]

    def _is_idle(self, endpoint: str) -> bool:
        last_response_at = self._last_response_at.get(endpoint)
        idle_s = self._hedge_delay.current_s
        return last_response_at is None or asyncio.get_running_loop().time() - last_response_at > idle_s

    async def fetch_metrics(self, endpoint: str) -> str:
        """Return a member's metrics in the Prometheus text format; raise `DcsUnavailableError`."""
        try:
            async with (
                Wait(self._request_timeouts[endpoint]),
                self._get_session().get(f"{endpoint}/metrics") as response,
            ):
                return await response.text(errors="replace")
        except (TimeoutError, aiohttp.ClientError, OSError) as error:
            raise DcsUnavailableError(str(self._classify(endpoint, error))) from error

    def get_version(self, endpoint: str) -> str:
        """Return the etcd version of an endpoint that has answered a request. Raises `KeyError` for any other."""
        return self._versions[endpoint]

    def stream(self, path: str, first_message: JsonObject) -> GatewayStream:
        """Return a bidirectional stream to the preferred endpoint, for ``async with``."""
        return GatewayStream(self, self._endpoints[self._preferred], path, first_message)

    async def open_stream(self, endpoint: str, path: str, outgoing: AsyncIterator[bytes]) -> aiohttp.ClientResponse:
        """POST a streaming body and return when the response starts; raise `StreamBrokenError`."""
        headers = {**_build_headers(self._token), "Connection": "close", "Content-Type": "application/json"}
        unlimited = aiohttp.ClientTimeout(total=None)
        try:
            async with Wait(self._request_timeouts[endpoint]):
                response = await self._get_session().post(
                    endpoint + path, data=outgoing, headers=headers, timeout=unlimited
                )
                if response.status == 200:
                    return response
                async with response:
                    raise StreamBrokenError(
                        f"{endpoint}: {_parse_error(await response.read(), response.status).message}"
                    )
        except (TimeoutError, aiohttp.ClientError, OSError) as error:
            raise StreamBrokenError(str(self._classify(endpoint, error))) from error

    def rotate_endpoint(self, endpoint: str) -> None:
        """Prefer the next endpoint if ``endpoint`` is the preferred one."""
        if self._endpoints[self._preferred] == endpoint:
            self._preferred = (self._preferred + 1) % len(self._endpoints)

    async def close(self) -> None:
        self.closed = True
        await cancel_and_wait(self._member_task)
        for stream in self._renewal_streams.values():
            stream.close()
        if self._session is not None:
            await self._session.close()

    def _get_session(self) -> aiohttp.ClientSession:
        if self.closed:
            raise DcsUnavailableError("the DCS client is closed")
        if self._session is None:
            connector = _MemberConnector(
                limit=0,
                force_close=not self._reuses_connections,
                use_dns_cache=False,
                ssl=self._ssl if self._ssl is not None else True,
            )
            self._session = aiohttp.ClientSession(connector=connector)
            if (credentials := self._settings.basic_auth) is not None:
                encoded = base64.b64encode(unquote_to_bytes(credentials.get_secret_value()))
                self._session.headers["Authorization"] = f"Basic {encoded.decode()}"
        return self._session

    async def _post_authenticated(self, endpoint: str, path: str, body: JsonObject) -> JsonObject:
        if endpoint not in self._versions:
            await self._read_version(endpoint)
        if self._settings.user is None:
            return await self._post(endpoint, path, body, None)
        token = self._token or await self._refresh_token(endpoint, None)
        try:
            return await self._post(endpoint, path, body, token)
        except EtcdRejectedError as rejection:
            if rejection.code != _UNAUTHENTICATED and not any(text in rejection.message for text in _STALE_TOKEN):
                raise
            _log.debug("etcd_token_renewed", endpoint=endpoint, reason=rejection.message)
        token = await self._refresh_token(endpoint, token)
        return await self._post(endpoint, path, body, token)

    async def _renew_on_stream(self, endpoint: str, body: JsonObject) -> JsonObject:
        """Exchange one renewal for its response; raise `StreamBrokenError`.

        A stream with an unanswered renewal is never used again, or the late response would confirm a later renewal.
        """
        async with self._renewal_locks[endpoint]:
            stream = self._renewal_streams.pop(endpoint, None)
            if stream is None:
                stream = await GatewayStream(self, endpoint, RENEWAL_PATH, body).open()
            else:
                stream.send(body)
            try:
                response = await stream.receive(None)
                if response is None or response.get("ID") != body["ID"]:
                    raise StreamBrokenError(f"{endpoint}: the response is not for lease {body['ID']}")
            except BaseException:
                stream.close()
                raise
            self._renewal_streams[endpoint] = stream
            return response

    async def _post(self, endpoint: str, path: str, body: JsonObject, token: str | None) -> JsonObject:
        if path == RENEWAL_PATH:
            # The stream may have broken long ago. If the cause remains, the single request fails with it.
            with contextlib.suppress(StreamBrokenError):
                return await self._renew_on_stream(endpoint, body)
        async with self._get_session().post(endpoint + path, json=body, headers=_build_headers(token)) as response:
            raw = await response.read()
            if response.status != 200:
                raise self._classify_error_response(endpoint, path, raw, response.status)
        payload = _parse_json_object(raw)
        if payload is None:
            raise _not_etcd_error(endpoint)
        if "error" in payload:
            raise self._classify_error_response(endpoint, path, raw, 200)
        result = payload.get("result", payload)  # streaming methods wrap each response
        return result if isinstance(result, dict) else {}

    def _classify_error_response(
        self, endpoint: str, path: str, raw: bytes, status: int
    ) -> EtcdRejectedError | _EndpointError:
        """Distinguish a rejection without effect from an endpoint failure."""
        if status == 404 and _parse_json_object(raw) is None:
            absent = ConfigurationError(
                f"{endpoint} (dcs.endpoints) is etcd without its JSON gateway ({path} was not found): "
                "start it with --enable-grpc-gateway=true"
            )
            return _EndpointError(f"{endpoint}: no JSON gateway", maybe_delivered=False, setup_error=absent)
        rejection = _parse_error(raw, status)
        if _LEARNER in rejection.message:
            return _EndpointError(f"{endpoint}: {rejection.message}", maybe_delivered=False)
        if rejection.code in _INDETERMINATE_CODES:
            return _EndpointError(f"{endpoint}: {rejection.message}", maybe_delivered=True)
        if (setup_error := self._find_auth_error(rejection)) is not None:
            return _EndpointError(f"{endpoint}: {rejection.message}", maybe_delivered=False, setup_error=setup_error)
        return rejection

    def _find_auth_error(self, rejection: EtcdRejectedError) -> ConfigurationError | None:
        user = self._settings.user
        if "invalid user ID or password" in rejection.message:
            return ConfigurationError(
                f"etcd refuses the password of user {user!r}: correct dcs.password_file "
                f"({self._settings.password_file}) or dcs.user"
            )
        if _AUTH_REQUIRED in rejection.message:
            return ConfigurationError("etcd requires authentication: set dcs.user and dcs.password_file")
        if _AUTH_DISABLED in rejection.message:
            return AuthDisabledError(
                "dcs.user is set but etcd has no authentication: "
                "remove dcs.user and dcs.password_file, or run `etcdctl auth enable`"
            )
        if rejection.code == PERMISSION_DENIED and user != SIDECAR:  # its role may be granted in a moment
            return ConfigurationError(
                f"etcd denies access to user {user!r} (dcs.user): grant it readwrite on the prefix /holdfast/"
            )
        return None

    async def _read_version(self, endpoint: str) -> None:
        """Check an endpoint's version before its first request."""
        async with self._get_session().get(f"{endpoint}/version") as response:
            payload = _parse_json_object(await response.read())
        text = str(payload["etcdserver"]) if payload is not None and "etcdserver" in payload else ""
        version = parse_version(text)
        if version is None:
            raise _not_etcd_error(endpoint)
        if not is_supported(version):
            error = HostEnvironmentError(f"etcd at {endpoint} (dcs.endpoints) is {text}: Holdfast needs 3.4 or newer")
            raise _EndpointError(str(error), maybe_delivered=False, setup_error=error)
        if not survives_kill(version) and endpoint not in self._versions:
            _log.warning(
                "etcd_version_can_lose_data",
                endpoint=endpoint,
                version=text,
                fix="run 3.4.22, 3.5.6 or newer: this one can lose consistency when it is killed",
            )
        self._versions[endpoint] = text

    async def _refresh_token(self, endpoint: str, stale: str | None) -> str:
        async with self._login_locks[endpoint]:
            if self._token is None or self._token == stale:
                password = self._read_password()
                name = derive_user(password) if self._settings.user == SIDECAR else self._settings.user
                body = {"name": name, "password": password}
                try:
                    payload = await self._post(endpoint, "/v3/auth/authenticate", body, None)
                except _EndpointError as failure:
                    if self._settings.user == SIDECAR and failure.setup_error is not None:  # it may start first
                        reason = f"{failure}: the primary's api.sidecar_file may not have this sidecar's token yet"
                        raise _EndpointError(reason, maybe_delivered=False) from failure
                    if _AUTH_DISABLED not in str(failure):
                        raise
                    if self._settings.user == PROXY:
                        reason = f"{endpoint}: no agent has created the user {PROXY} yet (dcs.enable_auth)"
                        raise _EndpointError(reason, maybe_delivered=False) from failure
                    if not self._settings.enable_auth or self._cluster is None:
                        raise
                    await self._enable_auth(endpoint, self._cluster)
                    payload = await self._post(endpoint, "/v3/auth/authenticate", body, None)
                self._token = str(payload["token"])
            return self._token

    async def _enable_auth(self, endpoint: str, cluster: str) -> None:
        """Create the users and enable authentication. Other processes may be doing the same."""
        passwords = {
            user: self._read_password(setting)
            for user, setting in PASSWORD_SETTINGS.items()
            if getattr(self._settings, setting) is not None
        }
        for path, body in list_setup_requests(cluster, passwords):
            try:
                await self._post(endpoint, path, body, None)
            except EtcdRejectedError as rejection:
                if "already exists" not in rejection.message:
                    raise
            except _EndpointError as failure:
                if _AUTH_REQUIRED in str(failure):  # another process has finished
                    return
                raise
        _log.info("dcs.authentication_enabled", endpoint=endpoint)

    def _read_password(self, setting: str = "password_file") -> str:
        """Read the file for every token, so that a password change needs no restart."""
        path: Path | None = getattr(self._settings, setting)
        if path is None:
            raise ConfigurationError("dcs.user is set but dcs.password_file is not: set both, or neither")
        try:
            password = read_confined(path).rstrip("\r\n")
        except (OSError, UnicodeDecodeError) as error:
            raise ConfigurationError(f"dcs.{setting} cannot be read: {error}") from error
        if not password:
            raise ConfigurationError(f"dcs.{setting} ({path}) is empty: write the password into it")
        return password

    def _classify(self, endpoint: str, error: Exception) -> _EndpointError:
        if isinstance(error, _EndpointError):
            return error
        if isinstance(error, TimeoutError):
            return _EndpointError(
                f"{endpoint}: no answer in {self._timeouts.dcs_request_timeout_ms} ms", maybe_delivered=True
            )
        if isinstance(error, aiohttp.ClientResponseError):  # the response is not HTTP
            return _not_etcd_error(endpoint)
        reason = f"{endpoint}: {error or type(error).__name__}"
        if endpoint not in self._versions and _is_disconnect(error):
            reason += " (is it http:// or https://?)"
        maybe_delivered = not isinstance(error, aiohttp.ClientConnectorError)
        if defect := _find_certificate_defect(endpoint, error, self._settings.cert_file):
            return _EndpointError(defect, maybe_delivered=maybe_delivered, setup_error=ConfigurationError(defect))
        return _EndpointError(reason, maybe_delivered=maybe_delivered, setup_error=_find_tls_error(endpoint, error))

    def _summarize_errors(self, failures: list[_EndpointError]) -> HoldfastError:
        """Blame the configuration only if no request has ever succeeded. Discard the token.

        etcd may return with older data or none. It then does not reject the token, but waits for the Raft index in it.
        """
        self._token = None
        setup_errors = [failure.setup_error for failure in failures if failure.setup_error is not None]
        if setup_errors and not self._has_succeeded:
            return setup_errors[0]
        reasons = "; ".join(str(failure) for failure in failures)
        return DcsUnavailableError(f"no etcd endpoint answers (dcs.endpoints): {reasons}")


class GatewayStream:
    """A bidirectional stream of JSON objects. If it breaks in ``async with``, the next endpoint is preferred."""

    def __init__(self, gateway: EtcdGateway, endpoint: str, path: str, first_message: JsonObject) -> None:
        self.endpoint = endpoint
        self._gateway = gateway
        self._path = path
        self._response: aiohttp.ClientResponse | None = None
        self._outgoing: asyncio.Queue[bytes] = asyncio.Queue()
        self._pending = bytearray()
        self.send(first_message)

    async def open(self) -> Self:
        self._response = await self._gateway.open_stream(self.endpoint, self._path, self._body())
        return self

    def close(self) -> None:
        if self._response is not None:
            self._response.close()

    async def __aenter__(self) -> Self:
        try:
            return await self.open()
        except StreamBrokenError:
            self._gateway.rotate_endpoint(self.endpoint)
            raise

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if isinstance(error, StreamBrokenError):
            self._gateway.rotate_endpoint(self.endpoint)
        self.close()

    def send(self, message: JsonObject) -> None:
        self._outgoing.put_nowait(json.dumps(message).encode() + b"\n")

    async def _body(self) -> AsyncIterator[bytes]:
        while True:
            yield await self._outgoing.get()

    async def receive(self, timeout_s: float | None) -> JsonObject | None:
        """Return the next object, or None on timeout; raise `StreamBrokenError`."""
        assert self._response is not None
        searched = 0
        try:
            async with asyncio.timeout(timeout_s):
                while (end := self._pending.find(b"\n", searched)) < 0:
                    searched = len(self._pending)
                    chunk = await self._response.content.readany()
                    if not chunk:
                        raise StreamBrokenError(f"{self.endpoint}: etcd ended the stream")
                    self._pending += chunk
        except TimeoutError:
            return None
        except (aiohttp.ClientError, OSError, RuntimeError) as error:  # RuntimeError: the session is closed
            raise StreamBrokenError(f"{self.endpoint}: {error or type(error).__name__}") from error
        line = bytes(self._pending[:end])
        del self._pending[: end + 1]
        message = _parse_json_object(line) if line else {}
        if message is None:
            raise StreamBrokenError(f"{self.endpoint}: invalid JSON in a stream")
        if "error" in message:
            raise StreamBrokenError(f"{self.endpoint}: {_parse_error(line, 200).message}")
        result = message.get("result", {})
        return result if isinstance(result, dict) else {}


def build_tls_context(settings: DcsSettings) -> ssl.SSLContext | None:
    """Return the TLS context, or None without an https endpoint; raise `ConfigurationError`."""
    if (settings.cert_file is None) != (settings.key_file is None):
        absent = "dcs.key_file" if settings.key_file is None else "dcs.cert_file"
        raise ConfigurationError(f"{absent} is missing: a client certificate needs dcs.cert_file and dcs.key_file")
    if not any(endpoint.startswith("https://") for endpoint in settings.endpoints):
        for name in ("ca_file", "cert_file"):
            if getattr(settings, name) is not None:
                raise ConfigurationError(f"dcs.{name} is set but no URL in dcs.endpoints begins with https://")
        return None
    try:
        context = create_verifying_context(settings.ca_file)
    except OSError as error:  # ssl.SSLError is one
        raise ConfigurationError(f"dcs.ca_file ({settings.ca_file}) cannot be used: {error}") from error
    if settings.cert_file is not None and settings.key_file is not None:
        try:
            with confine(settings.key_file) as key_file:
                context.load_cert_chain(settings.cert_file, key_file)
        except OSError as error:
            raise ConfigurationError(
                f"dcs.cert_file ({settings.cert_file}) with dcs.key_file ({settings.key_file}) cannot be used: {error}"
            ) from error
    return context


def _build_headers(token: str | None) -> dict[str, str]:
    headers = {"Grpc-Metadata-Hasleader": "true"}
    if token is not None:
        headers["Authorization"] = token
    return headers


def _find_certificate_defect(endpoint: str, error: Exception, cert_file: Path | None) -> str | None:
    """Describe a certificate of either side whose validity period or names have caused ``error``."""
    if defect := describe_certificate_defect(error):
        return f"the certificate of {endpoint} {defect}"
    # etcd's alert need not give the reason, and a reset can discard it.
    is_rejection = "alert" in str(error).lower() or _is_disconnect(error)
    if is_rejection and cert_file is not None and (defect := check_validity_period(cert_file)):
        return f"{endpoint} rejects the client certificate {cert_file}, which {defect}"
    return None


def _find_tls_error(endpoint: str, error: Exception) -> ConfigurationError | None:
    text = str(error).lower()
    if isinstance(error, aiohttp.ClientConnectorCertificateError):
        return ConfigurationError(
            f"the certificate of {endpoint} is not trusted: set dcs.ca_file to the authority that signed it ({error})"
        )
    if "certificate required" in text or "bad certificate" in text or "unknown ca" in text:
        return ConfigurationError(
            f"{endpoint} does not accept our client certificate: set dcs.cert_file and dcs.key_file "
            f"to one that etcd's --trusted-ca-file signed ({error})"
        )
    if isinstance(error, aiohttp.ClientConnectorSSLError):
        return ConfigurationError(f"TLS handshake with {endpoint} failed: check the scheme in dcs.endpoints ({error})")
    return None


def _is_disconnect(error: Exception) -> bool:
    """Return whether the server accepted and closed the connection, which suggests a TLS mismatch."""
    if isinstance(error, aiohttp.ClientConnectorError):
        return error.os_error.errno in (None, errno.ECONNRESET)
    return isinstance(error, aiohttp.ServerDisconnectedError | ConnectionResetError)


def _not_etcd_error(endpoint: str) -> _EndpointError:
    error = ConfigurationError(f"{endpoint} is not etcd: correct dcs.endpoints (and use https:// if it requires TLS)")
    return _EndpointError(str(error), maybe_delivered=False, setup_error=error)


def _parse_error(raw: bytes, status: int) -> EtcdRejectedError:
    payload = _parse_json_object(raw) or {}
    error = payload.get("error")
    if isinstance(error, dict):  # format of streaming methods
        return EtcdRejectedError(int(error.get("grpc_code") or error.get("code") or 2), str(error.get("message", "")))
    message = str(payload.get("message") or error or f"HTTP status {status}")
    return EtcdRejectedError(int(payload.get("code", 14 if status >= 500 else 2)), message)


def _parse_json_object(raw: bytes) -> JsonObject | None:
    try:
        value = json.loads(raw)
    except ValueError:
        return None
    return value if isinstance(value, dict) else None
