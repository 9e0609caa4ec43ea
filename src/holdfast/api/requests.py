"""Operator requests to the agents, and audit events that identify the operator."""

import os
import pwd
import socket
import time
from dataclasses import replace
from http import HTTPStatus
from pathlib import Path
from typing import Any

import structlog
from pydantic import JsonValue

from holdfast.api.agent_client import AgentTimeoutError, AgentUnavailableError
from holdfast.api.client import ClusterClient
from holdfast.core.model.errors import ConfigurationError, DcsUnavailableError, HoldfastError, StoredStateError
from holdfast.core.model.event import Event
from holdfast.core.model.requester import ORIGIN_HEADER, USER_HEADER, Requester

log = structlog.get_logger(__name__)


def describe_requester() -> str:
    """Identify the operator, for example as ``alice as root on db1``."""
    try:
        user = pwd.getpwuid(os.geteuid()).pw_name
    except KeyError:
        user = f"uid {os.geteuid()}"
    login_user = os.environ.get("SUDO_USER") or _get_login_user() or user
    description = user if login_user == user else f"{login_user} as {user}"
    return f"{description} on {socket.gethostname()}".encode("ascii", "replace").decode()


def _get_login_user() -> str | None:
    """Return the user who logged in before any ``su`` or ``sudo``, if the kernel recorded one."""
    try:
        return pwd.getpwuid(int(Path("/proc/self/loginuid").read_text())).pw_name
    except OSError, ValueError, KeyError, OverflowError:
        return None


def get_ssh_origin() -> str | None:
    """Return the client address of the operator's SSH connection, if there is one."""
    connection = os.environ.get("SSH_CONNECTION", "").split()
    return connection[0].encode("ascii", "replace").decode() if connection else None


def build_requester_headers() -> dict[str, str]:
    origin = get_ssh_origin()
    return {USER_HEADER: describe_requester(), **({} if origin is None else {ORIGIN_HEADER: origin})}


def get_requester(cluster: ClusterClient) -> Requester:
    """Identify the operator in what a command writes to the DCS itself. Raises `ConfigurationError`."""
    from holdfast.system.security.tls import watch_credentials

    tls = cluster.settings.tls
    name = None if tls is None else watch_credentials(tls).get().common_name
    return Requester(describe_requester(), socket.gethostname(), get_ssh_origin(), name)


async def record_audit_event(cluster: ClusterClient, kind: str, **detail: JsonValue) -> None:
    """Record an operator action that does not go through an agent. A failure to record it is only logged."""
    try:
        cluster_state = await cluster.read_cluster_state()
        event = Event(time.time() * 1000, "commands", kind, cluster_state.epoch if cluster_state is not None else 0)
        detail |= get_requester(cluster).detail
        await cluster.dcs().append_event(replace(event, detail=detail, timestamp=cluster.dcs().clock.tick()))
    except (ConfigurationError, DcsUnavailableError, StoredStateError) as error:
        log.info("audit.record_failed", kind=kind, reason=str(error))


async def require_operator_right(cluster: ClusterClient) -> None:
    """Have an agent check the token before a command writes to the DCS itself. Raises `HoldfastError`."""
    await send_request(cluster, "/authorize", {})


async def send_request(cluster: ClusterClient, path: str, body: dict[str, Any]) -> str:
    """Send a request to the first agent that is ready for it, and return that agent's message.

    Raises `HoldfastError` if the request is refused or no agent responds.
    """
    timed_out: list[str] = []
    starting: list[str] = []
    for name in cluster.nodes:
        try:
            reply = await cluster.agent_client(name, build_requester_headers()).submit(path, body)
        except AgentTimeoutError:
            timed_out.append(name)
            continue
        except AgentUnavailableError:
            continue
        if reply.status == HTTPStatus.SERVICE_UNAVAILABLE:
            starting.append(name)
        elif reply.ok:
            return reply.message
        else:
            raise HoldfastError(reply.message)
    if timed_out:
        raise HoldfastError(
            f"request to {' and '.join(timed_out)} timed out, possibly because the DCS is unavailable. It may have "
            "taken effect. Check `holdfast status` and `holdfast config policy show` before you repeat it"
        )
    if starting:
        raise HoldfastError(
            f"request was not applied: the responding agents ({', '.join(starting)}) have not reached the DCS since "
            "they started. Check the DCS with `holdfast status` and try again"
        )
    raise HoldfastError(f"no agent responds in {cluster.location}: check `holdfast status`")
