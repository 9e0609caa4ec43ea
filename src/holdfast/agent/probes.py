"""Network clients for failure detection: HTTP to other agents, and SQL to the primary."""

import asyncio
import contextlib
import errno
from base64 import b64encode
from collections.abc import Callable
from http import HTTPStatus
from pathlib import Path
from typing import Any, Protocol
from urllib.parse import urlsplit

import aiohttp
import psycopg
import structlog
from psycopg.conninfo import make_conninfo

from holdfast.core.config.settings import TlsSettings
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.api_version import build_api_url, describe_version_mismatch
from holdfast.core.model.cluster_state import BARRIER_NAME, Member, NodeRecord
from holdfast.core.model.deadline import Backoff
from holdfast.core.model.errors import StoredStateError
from holdfast.core.model.event import HlcTimestamp
from holdfast.core.model.node_report import REPORT_STREAM_PATH, NodeReport
from holdfast.core.model.region import REGION_PATH, RegionReport
from holdfast.core.model.requester import CLOCK_HEADER
from holdfast.core.model.server_view import Upstream
from holdfast.core.pgwire.scram import ScramKeys
from holdfast.ha.failure_detection import BARRIER_REASON
from holdfast.ha.growth import MemberAnnouncement
from holdfast.postgres.config import REPLICATION_ROLE
from holdfast.postgres.schema import FIRST_NORMAL_OID
from holdfast.postgres.session import Connection, connect
from holdfast.postgres.tls import build_verification_options
from holdfast.system.clock import monotonic_ms
from holdfast.system.log_limit import LogRateLimiter
from holdfast.system.security.http_client import create_session
from holdfast.system.security.tokens import Tokens
from holdfast.system.waiting import Wait

log = structlog.get_logger(__name__)

_STREAM_RETRY_MS = 30_000
"""Time for which a peer that has refused a stream gets single requests."""
_SLOW_LOGIN_S = 0.3
_ACCEPTS_SCRAM_KEYS = psycopg.pq.version() >= 180_000
"""See the parameter ``scram_client_key`` of libpq. It works with any version of the server."""
_LOGIN_WAITS_FOR_LOCK = f"""
SELECT EXISTS (SELECT FROM pg_lock_status() WHERE NOT granted AND CASE locktype
  WHEN 'relation' THEN relation < {FIRST_NORMAL_OID} AND mode = 'AccessShareLock' AND database IN (0, {{database:d}})
  WHEN 'object' THEN classid = 1262 AND objid = {{database:d}} END)
"""
"""A login locks system catalogs and its database (1262 is pg_database). The query itself locks nothing.

Any role can wait for other locks, such as an advisory one with the same numbers, and must not hide a hang with them.
"""
_DATABASE_QUERY = "SELECT oid FROM pg_database WHERE datname = current_database()"


class PeerClient(Protocol):
    """A client for other agents."""

    async def fetch_report(self, api_url: str) -> NodeReport:
        """Return a report that the node has built after the start of this call.

        Raises OSError or TimeoutError without a response, and StoredStateError for an unreadable one.
        """

    async def is_host_silent(self, api_url: str) -> bool:
        """Return whether a TCP connection is neither accepted nor refused, either of which the kernel does alone."""

    async def request_lease_grant(self, api_url: str, leader: Member, epoch: int) -> bool:
        """Return whether the node promises this leader to join no election for the duration of a lease."""

    async def announce(self, api_url: str, announcement: MemberAnnouncement) -> None:
        """Send the announcement. A failure is ignored, because the next poll repeats it."""

    async def close(self) -> None: ...


class SessionProbe(Protocol):
    """A health check of another node's PostgreSQL server."""

    unwritable_reason: str | None
    """The reason why the server cannot commit, as of the last new connection; None if none is known."""

    async def check_new_connection(self, record: NodeRecord) -> bool:
        """Return whether a new connection works. Raises OSError if the port refuses it or is unreachable."""

    async def check_existing_connection(self, record: NodeRecord) -> bool:
        """Return whether the persistent connection works; False if there is none. Cancellation closes it."""

    async def close(self) -> None: ...


class HttpPeerClient:
    """A `PeerClient` with one HTTP connection pool. ``on_peer_clock`` receives the timestamp of each response.

    Reports are requested over a WebSocket that stays open for each peer, here called a stream. If there is none, they
    are requested with ``GET /node``.
    """

    def __init__(
        self,
        timeouts: Timeouts,
        token: str | Tokens,
        on_peer_clock: Callable[[HlcTimestamp], None] = lambda timestamp: None,
        tls: TlsSettings | None = None,
    ) -> None:
        self._timeouts = timeouts
        self._tokens = Tokens(token)
        self._tls = tls
        self._on_peer_clock = on_peer_clock
        self._log_limit = LogRateLimiter(lines=1)
        self._retry_timeouts: dict[str, Backoff] = {}
        self._session: aiohttp.ClientSession | None = None
        self._streams: dict[str, aiohttp.ClientWebSocketResponse] = {}
        """By address, the streams on which every request has been answered."""
        self._stream_retry_ms: dict[str, int] = {}

    async def is_host_silent(self, api_url: str) -> bool:
        url = urlsplit(api_url)
        try:
            async with Wait(self._timeouts.unreachable_timeout_ms / 2000):
                _, writer = await asyncio.open_connection(url.hostname, url.port or url.scheme)
        except OSError as error:  # a local failure, such as a lack of descriptors, says nothing about the host
            return isinstance(error, TimeoutError) or error.errno == errno.EHOSTUNREACH
        writer.transport.abort()
        return False

    async def fetch_report(self, api_url: str) -> NodeReport:
        url = build_api_url(api_url, "/node")
        try:
            async with self._limit(url, self._timeouts.peer_timeout_ms):
                return NodeReport.from_json(await self._read_stream(api_url) or await self._read_page(api_url, url))
        except aiohttp.ClientSSLError as error:
            self._log_limit.write(log.error, "peer.tls_failed", error=str(error))
            raise OSError(str(error)) from error
        except aiohttp.ClientConnectorError as error:
            raise error.os_error from error
        except aiohttp.ClientError as error:
            raise OSError(str(error)) from error

    async def _read_stream(self, api_url: str) -> bytes | None:
        """Return a report, or None if the stream is refused or has broken, possibly long ago.

        A stream with an unanswered request is never used again, or the late report would be taken for a new one.
        """
        stream = self._streams.pop(api_url, None)
        is_new = stream is None
        if stream is None and (stream := await self._open_stream(api_url)) is None:
            return None
        try:
            with contextlib.suppress(aiohttp.ClientError, OSError):
                if not is_new:
                    await stream.send_bytes(b"")
                if isinstance(message := (await stream.receive()).data, bytes):
                    self._streams.setdefault(api_url, stream)
                    clock, _, report = message.partition(b"\n")
                    self._update_clock(clock.decode(errors="replace"))
                    return report
        finally:
            if self._streams.get(api_url) is not stream:
                await stream.close()
        return None

    async def _open_stream(self, api_url: str) -> aiohttp.ClientWebSocketResponse | None:
        # The stream of a removed node would otherwise keep its place in the connection pool.
        for url in [url for url, stream in self._streams.items() if stream.get_extra_info("socket") is None]:
            if ended := self._streams.pop(url, None):
                await ended.close()
        if monotonic_ms() >= self._stream_retry_ms.get(api_url, 0):
            try:
                return await self._get_session().ws_connect(build_api_url(api_url, REPORT_STREAM_PATH))
            except aiohttp.WSServerHandshakeError as error:
                if error.status == HTTPStatus.SERVICE_UNAVAILABLE:
                    raise
                self._stream_retry_ms[api_url] = monotonic_ms() + _STREAM_RETRY_MS
        return None

    async def _read_page(self, api_url: str, url: str) -> bytes:
        """Request ``GET /node``, which a peer also serves if it is release 0.3 or has another token."""
        async with self._get_session().get(url) as response:
            if mismatch := describe_version_mismatch(api_url, response.status, response.headers):
                self._log_limit.write(log.error, "peer.incompatible", error=mismatch)
            response.raise_for_status()
            self._update_clock(response.headers.get(CLOCK_HEADER))
            return await response.read()

    async def request_lease_grant(self, api_url: str, leader: Member, epoch: int) -> bool:
        body = {"leader": leader.application_name, "epoch": epoch, "duration_ms": self._timeouts.leader_lease_ms}
        body["api_url"] = api_url
        url = build_api_url(api_url, "/lease-grant")
        timeout = aiohttp.ClientTimeout(total=self._timeouts.peer_timeout_ms / 1000)  # the lease runs meanwhile
        try:
            async with self._get_session().post(url, json=body, timeout=timeout) as response:
                self._update_clock(response.headers.get(CLOCK_HEADER))
                return response.status == 200
        except aiohttp.ClientError, OSError, TimeoutError:
            return False

    async def announce(self, api_url: str, announcement: MemberAnnouncement) -> None:
        url = build_api_url(api_url, "/announce")
        with contextlib.suppress(aiohttp.ClientError, OSError):
            async with (
                self._limit(url, self._timeouts.peer_timeout_ms),
                self._get_session().post(url, data=announcement.to_json()) as response,
            ):
                await response.read()

    async def fetch_region(self, api_url: str, tag: str) -> RegionReport:
        """Return a report from the other region; see `RegionClient`."""
        wait_ms = 2 * self._timeouts.heartbeat_interval_ms if tag else 0
        limit = Wait((wait_ms + self._timeouts.agent_statement_timeout_ms) / 1000)
        url = build_api_url(api_url, REGION_PATH)
        try:
            async with limit, self._get_session().get(url, params={"tag": tag}) as response:
                if not response.ok:
                    raise OSError(f"status {response.status}: {(await response.text()).strip()[:200]}")
                self._update_clock(response.headers.get(CLOCK_HEADER))
                return RegionReport.from_json(await response.read())
        except aiohttp.ClientError as error:
            raise OSError(str(error)) from error

    async def exchange(self, api_url: str, path: str, body: bytes) -> bytes:
        """Post ``body`` to a service's route, and return the response. Raises OSError or TimeoutError."""
        url = build_api_url(api_url, path)
        limit = self._limit(url, self._timeouts.agent_statement_timeout_ms)
        try:
            async with limit, self._get_session().post(url, data=body) as response:
                response.raise_for_status()
                return await response.read()
        except aiohttp.ClientError as error:
            raise OSError(str(error)) from error

    def _limit(self, url: str, timeout_ms: int) -> contextlib.AbstractAsyncContextManager[object]:
        """Return the timeout of a request. A timeout closes the connection, so the retry also needs a TLS handshake."""
        return Wait(self._retry_timeouts.setdefault(url, Backoff(timeout_ms / 1000)))

    def _update_clock(self, timestamp: str | None) -> None:
        if timestamp:
            try:
                self._on_peer_clock(HlcTimestamp.parse(timestamp))
            except StoredStateError as error:
                log.debug("clock.unreadable", error=str(error))

    def _get_session(self) -> aiohttp.ClientSession:
        if self._session is None:
            self._session = create_session(self._tls, aiohttp.ClientTimeout())
        # The token is sent to public routes too: it exempts the connection from the limits on anonymous peers.
        self._session.headers.update(self._tokens.headers)
        return self._session

    async def close(self) -> None:
        if self._session is not None:
            session = self._session
            self._session = None
            self._streams.clear()
            await session.close()


class SqlProbe:
    """A `SessionProbe` that logs in as the replication role and, with a ``ca_file``, verifies the server."""

    def __init__(
        self,
        password_file: Path,
        ca_file: Path | None = None,
        get_keys: Callable[[str, str], ScramKeys | None] = lambda role, password: None,
    ) -> None:
        """``get_keys`` saves libpq from hashing the password, which is most of the CPU time of a login."""
        self._get_keys = get_keys
        self._outdated_keys: ScramKeys | None = None
        self._conninfo = make_conninfo("", **build_verification_options(ca_file))
        self._password_file = password_file
        self._kept_connection: tuple[NodeRecord, psycopg.AsyncConnection[tuple[object, ...]]] | None = None
        self._lock_wait_query = _LOGIN_WAITS_FOR_LOCK.format(database=0).encode()
        self._login_blocked = False
        self.unwritable_reason: str | None = None

    async def check_new_connection(self, record: NodeRecord) -> bool:
        """Try a login, and keep the connection if there is no persistent one yet.

        A login that waits for a lock counts as a response: VACUUM FULL, REINDEX SYSTEM and CREATE or DROP DATABASE
        delay logins on a working server. No further login is queued until that wait ends.
        """
        if self._login_blocked and await self._find_lock_wait(record):
            return True
        login = asyncio.create_task(self._try_login(record))
        try:
            await asyncio.wait([login], timeout=_SLOW_LOGIN_S)
            if not login.done():
                # The query is never cancelled, because that would close the persistent connection.
                lock_wait = asyncio.create_task(self._find_lock_wait(record))
                await asyncio.wait([login, lock_wait], return_when=asyncio.FIRST_COMPLETED)
            if self._login_blocked or await login:
                return True
        finally:
            login.cancel()
        _, writer = await asyncio.open_connection(record.postgres_host, record.postgres_port)
        writer.close()
        return False

    async def check_existing_connection(self, record: NodeRecord) -> bool:
        if self._kept_connection is None or not _is_same_server(self._kept_connection[0], record):
            await self.close()
            return False
        connection = self._kept_connection[1]
        try:
            await connection.execute("SELECT 1")
        except psycopg.Error:
            await self.close()
            return False
        except asyncio.CancelledError:
            await self.close()
            raise
        return True

    async def close(self) -> None:
        kept = self._kept_connection
        self._kept_connection = None
        if kept is not None:
            await kept[1].close()

    async def _find_lock_wait(self, record: NodeRecord) -> bool:
        """Check through the persistent connection whether logins are waiting for a lock."""
        self._login_blocked = False
        if self._kept_connection is not None and _is_same_server(self._kept_connection[0], record):
            connection = self._kept_connection[1]
            with contextlib.suppress(psycopg.Error):
                cursor = await connection.execute(self._lock_wait_query)
                if await cursor.fetchone() == (True,):
                    # This counts as a new response, which must not repeat the finding of the last login.
                    self.unwritable_reason = await _find_unwritable_reason(connection)
                    self._login_blocked = True
        return self._login_blocked

    async def _log_in(self, record: NodeRecord) -> Connection:
        """Use the keys, or the password if the server's salt has changed. Raises `psycopg.Error`."""
        password = self._password_file.read_text().strip()
        keys = self._get_keys(REPLICATION_ROLE, password) if _ACCEPTS_SCRAM_KEYS else None
        if keys is None or keys == self._outdated_keys:
            return await self._connect(record, {"password": password})
        encoded = {
            "scram_client_key": b64encode(keys.client_key).decode(),
            "scram_server_key": b64encode(keys.server_key).decode(),
        }
        try:
            return await self._connect(record, {"password": password, **encoded})
        except psycopg.OperationalError as error:
            # An authentication failure names the role in every language. Other errors must not be delayed.
            if REPLICATION_ROLE not in str(error):
                raise
        self._outdated_keys = keys
        return await self._connect(record, {"password": password})

    async def _connect(self, record: NodeRecord, credentials: dict[str, Any]) -> Connection:
        return await connect(
            self._conninfo,
            host=record.postgres_host,
            port=record.postgres_port,
            user=REPLICATION_ROLE,
            dbname="postgres",
            application_name="holdfast_probe",
            close_on_cancel=True,
            **credentials,
        )

    async def _try_login(self, record: NodeRecord) -> bool:
        """Return whether the server has answered a login, even by rejecting it, unless it is still starting."""
        connection: psycopg.AsyncConnection[tuple[object, ...]] | None = None
        try:
            connection = await self._log_in(record)
            self.unwritable_reason = await _find_unwritable_reason(connection)
            if self._kept_connection is None:
                with contextlib.suppress(psycopg.ProgrammingError):  # fill the catalog caches while no lock is held
                    ((database,),) = await (await connection.execute(_DATABASE_QUERY)).fetchall()
                    self._lock_wait_query = _LOGIN_WAITS_FOR_LOCK.format(database=database).encode()
                    await connection.execute(self._lock_wait_query)
            if self._kept_connection is None:
                self._kept_connection = (record, connection)
                connection = None
        except psycopg.Error as error:
            # libpq gives no SQLSTATE for a failed login. All messages of 57P03 (cannot_connect_now) begin like this.
            is_closed = "the database system is" in str(error)
            self.unwritable_reason = "accepts no sessions" if is_closed else None
            # A rejection by the server itself, such as "too many connections", is a response.
            return (error.sqlstate is not None or "FATAL" in str(error)) and "starting up" not in str(error)
        finally:
            if connection is not None:
                await connection.close()
        return True


async def _find_unwritable_reason(connection: psycopg.AsyncConnection[tuple[object, ...]]) -> str | None:
    """Return why the server acknowledges no commit, as the end of a sentence about it; None if it can."""
    cursor = await connection.execute("SHOW synchronous_standby_names")
    if connection.info.parameter_status("in_hot_standby") == "on":
        return "runs as a standby"
    return BARRIER_REASON if BARRIER_NAME in str(await cursor.fetchone()) else None


def _is_same_server(first: NodeRecord, second: NodeRecord) -> bool:
    return first.member == second.member and Upstream.from_record(first) == Upstream.from_record(second)
