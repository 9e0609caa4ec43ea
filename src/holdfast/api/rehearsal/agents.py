"""Rehearsal of requests to an agent or a witness."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from urllib.parse import urlsplit

import aiohttp

from holdfast.api.refusals import read_refusal_code
from holdfast.api.rehearsal.scheduler import Rehearsal
from holdfast.core.config.settings import TlsSettings
from holdfast.core.model.api_version import build_api_url
from holdfast.core.model.cluster_state import NodeRecord
from holdfast.core.model.errors import BusyError, HoldfastError, RefusalCode
from holdfast.core.model.rehearsal import RehearsalKind
from holdfast.system.security.http_client import create_session
from holdfast.system.security.tokens import Tokens


@dataclass(frozen=True, slots=True)
class TokenUse:
    """A request without side effects that needs the token in the file that ``setting`` names."""

    setting: str
    tokens: Tokens
    method: str
    path: str
    receive: Callable[[NodeRecord, str], None] | None = None
    """Function that receives the body of a successful response."""


@lru_cache(maxsize=64)
def parse_address(url: str) -> tuple[str, int]:
    """Return the host and the port of an HTTP URL."""
    parts = urlsplit(url)
    return parts.hostname or "", parts.port or (443 if parts.scheme == "https" else 80)


def plan_agent(record: NodeRecord, tls: TlsSettings | None, uses: Sequence[TokenUse], state: object) -> Rehearsal:
    """Return the rehearsal of ``uses`` on one new connection. ``state`` is its `Rehearsal.target_state`."""

    async def attempt(is_thorough: bool) -> None:
        async with create_session(tls, aiohttp.ClientTimeout()) as session:
            for use in uses:
                url = build_api_url(record.api_url, use.path)
                async with session.request(use.method, url, headers=use.tokens.headers) as response:
                    text = await response.text(errors="replace")
                if not response.ok:
                    body = await response.json() if response.content_type == "application/json" else {}
                    kind = BusyError if read_refusal_code(body) == RefusalCode.BUSY else HoldfastError
                    raise kind(f"HTTP status {response.status} with the token in {use.setting}: {text}")
                if use.receive is not None:
                    use.receive(record, text)

    name = record.member.node
    host, port = parse_address(record.api_url)
    return Rehearsal(
        RehearsalKind.AGENT,
        name,
        f"cannot use the agent of {name} ({host}, port {port})",
        f"Open port {port} between the hosts, compare their token files, and run `holdfast check setup` on both.",
        attempt,
        (host, port),
        state,
    )
