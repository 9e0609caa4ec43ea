"""What people tell a local cluster through its agents: another policy, their approval."""

from __future__ import annotations

import json
import socket
import time
from dataclasses import replace
from http import HTTPStatus
from typing import Any

import structlog
from pydantic import JsonValue

from holdfast.model.errors import DcsUnavailableError, HoldfastError, StoredStateError
from holdfast.model.event import Event
from holdfast.model.requester import ORIGIN_HEADER, USER_HEADER, Requester
from holdfast.sandbox.cluster import LocalCluster
from holdfast.sandbox.prerequisites import describe_requester, get_ssh_origin

log = structlog.get_logger(__name__)


def build_auth_headers(cluster: LocalCluster) -> dict[str, str]:
    """What a question carries whose answer tells of clients."""
    return {"Authorization": f"Bearer {cluster.layout.read_secret('api-token')}"}


def build_request_headers(cluster: LocalCluster) -> dict[str, str]:
    """What an order carries: the right to give it, and who gives it."""
    origin = get_ssh_origin()
    origin_header = {} if origin is None else {ORIGIN_HEADER: origin}
    return {**build_auth_headers(cluster), USER_HEADER: describe_requester(), **origin_header}


def get_requester() -> Requester:
    """Who does something to the cluster with this command, past the agents."""
    return Requester(describe_requester(), socket.gethostname(), get_ssh_origin())


async def record_audit_event(cluster: LocalCluster, kind: str, **detail: JsonValue) -> None:
    """Put into the journal what a person does with a command, past the agents; without the store it is only done."""
    try:
        cluster_state = await cluster.read_cluster_state()
        event = Event(time.time() * 1000, "commands", kind, cluster_state.epoch if cluster_state is not None else 0)
        detail |= get_requester().detail
        await cluster.dcs().append_event(replace(event, detail=detail, timestamp=cluster.dcs().clock.tick()))
    except (DcsUnavailableError, StoredStateError) as error:
        log.info("audit.record_failed", kind=kind, reason=str(error))


async def send_request(cluster: LocalCluster, path: str, body: dict[str, Any]) -> str:
    """Give one order to the first agent that can take it; returns what it says, raises HoldfastError if refused."""
    from aiohttp import ClientError

    headers = build_request_headers(cluster)
    timed_out: list[str] = []
    starting: list[str] = []
    for name in cluster.nodes:
        url = f"{cluster.api_url(name)}{path}"
        try:
            async with cluster.http().post(url, json=body, headers=headers) as response:
                payload = await response.json(content_type=None)
        except TimeoutError:
            timed_out.append(name)
            continue
        except (ClientError, OSError, json.JSONDecodeError):
            continue
        if response.status == HTTPStatus.SERVICE_UNAVAILABLE:
            starting.append(name)
            continue
        if isinstance(payload, dict) and payload.get("ok"):
            return str(payload.get("message"))
        raise HoldfastError(str(payload.get("message")) if isinstance(payload, dict) else str(payload))
    if timed_out:
        raise HoldfastError(
            f"{' and '.join(timed_out)} did not answer in time, maybe because the store does not: whether the order took "
            "effect is not known. Look at `holdfast status` and `holdfast policy show` before you give it again"
        )
    if starting:
        raise HoldfastError(
            f"nothing was done: the agents that answer ({', '.join(starting)}) have only just started, or have not "
            "reached the store since. Try again; `holdfast status` shows whether the store answers"
        )
    raise HoldfastError(f"no agent answers in {cluster.layout.root}: is the cluster up? (`holdfast status`)")
