"""Service that ends the sessions of a lost or frozen proxy, whose transactions would keep their locks.

docs/internals/failure-detection.md, "Failures of other processes", gives the reasons.
"""

import time
from collections.abc import Callable
from dataclasses import dataclass, field
from ipaddress import ip_address
from typing import Any, Final

import structlog
from aiohttp import web
from pydantic import ValidationError

from holdfast.agent.dcs_cache import DcsCache
from holdfast.api.service import NotPrimaryError, ServiceRoute, build_error_response
from holdfast.core.config.timeouts import LOST_PROXY_S
from holdfast.core.model.backend_waits import BackendWait, classify_wait
from holdfast.core.model.drain import ClientBackend
from holdfast.core.model.errors import ConfigurationError, PostgresError
from holdfast.core.model.proxy_backends import PROXY_BACKENDS_PATH, ProxyBackends, derive_process_id
from holdfast.postgres.instance import Instance
from holdfast.postgres.session import SuperuserSession
from holdfast.system import schedule

log = structlog.get_logger(__name__)

LOST_PROXY_CHECK_INTERVAL_S = 2.0


_BACKENDS_QUERY: Final = """
SELECT pid, concat(backend_start, query_start), concat(wait_event_type), concat(wait_event),
       coalesce(query_start > now() - make_interval(secs => %s), false)
  FROM pg_stat_activity
 WHERE pid = ANY (%s) AND backend_type = 'client backend' AND backend_start < to_timestamp(%s)
   AND coalesce(client_addr = %s::inet, %s)
"""
"""A later backend may have the same PID, and a report must not be able to name the sessions of another host."""
_TERMINATE_QUERY: Final = """
SELECT pg_terminate_backend(pid) FROM pg_stat_get_activity(%s)
 WHERE concat(backend_start, query_start) = %s AND concat(wait_event) = %s
"""


@dataclass(slots=True)
class _ReportedProxy:
    pids: frozenset[int]
    address: str
    is_local: bool
    reported_at_s: float
    """Unix time, on the clock of ``backend_start``."""
    silent_s: float = 0.0
    """Counted in checks, so that a slow or suspended agent waits longer."""
    outside_commit: set[int] = field(default_factory=set)
    """The backends that were not committing at the previous check."""


class LostProxyService:
    """The service of one node. ``record`` receives a proxy's address and the number of sessions that were ended."""

    def __init__(
        self,
        dcs_cache: DcsCache,
        instance: Instance,
        record: Callable[[str, int], object],
        timeout_s: float = LOST_PROXY_S,
    ) -> None:
        self._dcs_cache = dcs_cache
        self._instance = instance
        self._record = record
        self._timeout_s = timeout_s
        self._proxies: dict[str, _ReportedProxy] = {}

    def accept(self, report: ProxyBackends, address: str, *, is_local: bool) -> None:
        """Store a report from the IP ``address``, unless the DCS has never shown the process."""
        process_id = derive_process_id(report.secret)
        if process_id in self._proxies or process_id in self._dcs_cache.list_leased_proxies():
            self._proxies[process_id] = _ReportedProxy(report.pids, address, is_local, time.time())

    async def run(self) -> None:
        async for _ in schedule.every(LOST_PROXY_CHECK_INTERVAL_S):
            await self.check(LOST_PROXY_CHECK_INTERVAL_S)

    async def check(self, elapsed_s: float) -> None:
        """Count ``elapsed_s`` against each proxy without a read lease, and end the sessions of those that are lost."""
        for process_id, proxy in list(self._proxies.items()):
            proxy.silent_s = proxy.silent_s + elapsed_s if self._is_silent(process_id, proxy) else 0.0
            if proxy.silent_s <= self._timeout_s or self._dcs_cache.policy.paused or not self._instance.running:
                continue
            session = self._instance.new_session()
            try:
                await self._end_sessions(session, process_id, proxy)
            except PostgresError as error:
                log.debug("proxy.sessions_not_ended", address=proxy.address, reason=str(error))
            finally:
                await session.close()

    async def omit_abandoned(self, backends: list[ClientBackend], lease_s: float) -> list[ClientBackend]:
        """Omit the waiting sessions of each proxy that has no read lease and has begun no statement in ``lease_s``.

        Their transactions would not end during a drain. Raises `PostgresError`.
        """
        for process_id, proxy in list(self._proxies.items()):
            if self._is_silent(process_id, proxy) and any(b.pid in proxy.pids and b.work_start for b in backends):
                rows = await _read_backends(self._instance.get_session("work"), proxy, lease_s)
                if not any(is_recent for *_, is_recent in rows):
                    waiting = {pid for pid, _, event_type, *_ in rows if event_type in ("Client", "Lock")}
                    backends = [backend for backend in backends if backend.pid not in waiting]
        return backends

    def _is_silent(self, process_id: str, proxy: _ReportedProxy) -> bool:
        has_reported_again = self._proxies[process_id] is not proxy
        has_lease = process_id in self._dcs_cache.list_leased_proxies()
        return self._dcs_cache.connected and not has_lease and not has_reported_again

    async def _end_sessions(self, session: SuperuserSession, process_id: str, proxy: _ReportedProxy) -> None:
        backends = await _read_backends(session, proxy, self._timeout_s)
        if not backends and self._is_silent(process_id, proxy):
            del self._proxies[process_id]
        confirmed = proxy.outside_commit
        proxy.outside_commit = set()
        if any(is_recent for *_, is_recent in backends):
            return
        ended = 0
        for pid, started, event_type, event, _ in backends:
            # The signal would end the wait for the synchronous standbys, and make the commit visible.
            if classify_wait(event_type, event) in (BackendWait.WAL, BackendWait.REPLICATION):
                continue
            proxy.outside_commit.add(pid)
            if pid in confirmed and self._is_silent(process_id, proxy):
                ended += len(await session.fetch(_TERMINATE_QUERY, (pid, started, event)))
        if ended:
            self._record(proxy.address, ended)


async def _read_backends(session: SuperuserSession, proxy: _ReportedProxy, recent_s: float) -> list[tuple[Any, ...]]:
    parameters = (recent_s, list(proxy.pids), proxy.reported_at_s, proxy.address, proxy.is_local)
    return await session.fetch(_BACKENDS_QUERY, parameters)


def build_route(service: LostProxyService | None) -> ServiceRoute:
    """Return the route for a node, or for a witness if ``service`` is None."""

    async def handle(request: web.Request) -> web.Response:
        if service is None:
            return build_error_response(NotPrimaryError("a witness has no backends: report to the agent of a node"))
        try:
            report = ProxyBackends.model_validate_json(await request.read())
        except ValidationError:
            return build_error_response(ConfigurationError("the request must have a secret and a list of pids"))
        address = (request.remote or "").partition("%")[0]
        own_address, *_ = request.get_extra_info("sockname", ("",))
        service.accept(report, address, is_local=address == own_address or ip_address(address).is_loopback)
        return web.json_response({"ok": True})

    return ServiceRoute("POST", PROXY_BACKENDS_PATH, handle, needs_cluster_token=False)
