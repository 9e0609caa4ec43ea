"""The route by which an operator has the agent restart its server."""

from collections.abc import Awaitable, Callable
from typing import Final

from aiohttp import web

from holdfast.agent.ha_loop import Agent
from holdfast.agent.operator_requests import IS_REQUESTER_CONNECTED, NOT_READY_MESSAGE
from holdfast.api.service import ServiceRoute, build_error_response
from holdfast.core.model.drain import DEFAULT_DRAIN, DrainOptions
from holdfast.core.model.errors import ConfigurationError, HoldfastError
from holdfast.core.model.server_view import ServerStatus
from holdfast.ha.health_checks import is_receiving
from holdfast.ha.observation import Observation
from holdfast.ha.restart_order import find_restart_blocker, is_needed_by_quorum, select_own_node
from holdfast.postgres.instance import Instance
from holdfast.system import schedule
from holdfast.system.waiting import Wait

_WITHDRAWAL_TIMEOUT_S: Final = 10
"""Time for the HA loop to publish the node's record."""


class RestartHandler:
    """Handler of restart requests. It only marks the server; the HA loop stops and starts it."""

    def __init__(self, agent: Agent, instance: Instance, check_configuration: Callable[[], Awaitable[None]]) -> None:
        self._agent = agent
        self._instance = instance
        self._check_configuration = check_configuration
        self._draining_pids: list[int | None] = []
        """The postmaster's PID, once for each request that is draining it."""

    def is_draining(self) -> bool:
        """Return whether the running server is being drained for a restart, or is marked for one."""
        return self._instance.postmaster_pid in (*self._draining_pids, self._instance.restart_pid)

    async def request(self, role: str | None, drain: DrainOptions = DEFAULT_DRAIN) -> tuple[bool, str]:
        """Have the server restarted if ``role`` is its role, "primary" or "standby". Return success and a message.

        With None, only check that it would start again, which raises `HoldfastError` if its configuration is invalid.
        """
        if role is None:
            await self._check_configuration()
        o = self._agent.observation
        if o is None or (blocker := find_restart_blocker(o)) is not None:
            return False, NOT_READY_MESSAGE if o is None else str(blocker)
        if role is None:
            return True, "the server can be restarted"
        if role != o.server.status.value:
            return False, f"it is no longer a {role}: check `holdfast status`"
        if o.server.status is ServerStatus.PRIMARY:
            return await self._agent.control.switchover(None, select_own_node, drain=drain)
        pid = self._instance.postmaster_pid
        was_needed = _is_needed_by_quorum(o)  # the requester has checked or accepted this
        self._draining_pids.append(pid)
        try:
            await self._wait_until_withdrawn(o.node)
            # The proxies move their read sessions meanwhile.
            await schedule.delay(self._instance.timeouts.switchover_drain_timeout_ms / 1000)
            if (draining := self._agent.control.create_drain(o, drain)) is not None:
                await draining.wait_for_long_work()
                await draining.wait_until_idle()
        except HoldfastError as error:
            return False, str(error)
        finally:
            self._draining_pids.remove(pid)
        o = self._agent.observation or o
        if blocker := find_restart_blocker(o):
            return False, blocker
        if o.server.status is not ServerStatus.STANDBY:
            return False, "it is no longer a standby: check `holdfast status`"
        if not was_needed and _is_needed_by_quorum(o):
            return False, "another standby has stopped streaming during the drain: check `holdfast status`"
        self._instance.restart_pid = pid
        return True, "\n".join(("the standby restarts", *(draining.notices if draining else ())))

    async def _wait_until_withdrawn(self, node: str) -> None:
        """Wait until the DCS shows that ``node`` serves no reads, which takes seconds on a saturated host.

        After a timeout, the restart proceeds: a server that needs one must not depend on the DCS.
        """
        cache = self._agent.dcs_cache
        wait = Wait(_WITHDRAWAL_TIMEOUT_S, max_factor=6)  # the requester waits for two minutes
        await wait.until(lambda: node not in cache.nodes or not cache.nodes[node].is_serving)


def _is_needed_by_quorum(o: Observation) -> bool:
    reports = (peer.report for peer in o.peers.values() if peer.last_poll_succeeded)
    streaming = [r.member for r in reports if r is not None and r.member is not None and is_receiving(r)]
    if o.cluster_state is None or o.member is None:
        return False
    return is_needed_by_quorum(o.node, o.cluster_state.committed.quorum, [o.member, *streaming])


def build_restart_route(handler: RestartHandler | None) -> ServiceRoute:
    """Return ``POST /restart``; ``handler`` is None on a witness."""

    async def handle(request: web.Request) -> web.Response:
        try:
            body = await request.json()
        except ValueError:
            body = None
        try:
            if handler is None:
                raise ConfigurationError("a witness has no PostgreSQL server")
            drain = DEFAULT_DRAIN
            if isinstance(body, dict):
                drain = DrainOptions.from_body(body)
                body.pop("drain", None)
            if body not in ({"dry_run": True}, {"role": "standby"}, {"role": "primary"}):
                raise ConfigurationError('the body must be JSON such as {"role": "standby"} or {"dry_run": true}')
            IS_REQUESTER_CONNECTED.set(lambda: request.transport is not None)
            ok, message = await handler.request(body.get("role"), drain)
        except HoldfastError as error:
            return build_error_response(error)
        return web.json_response({"ok": ok, "message": message}, status=200 if ok else 409)

    return ServiceRoute("POST", "/restart", handle, needs_cluster_token=True)
