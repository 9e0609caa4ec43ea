"""Notification of role changes by a command and webhooks, which run sequentially in the background."""

import asyncio
import hashlib
import hmac
import json
import ssl
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import aiohttp
import structlog

from holdfast.core.config.settings import HookSettings, WebhookSettings
from holdfast.core.model.deadline import Backoff
from holdfast.core.model.errors import ConfigurationError
from holdfast.dcs.event_log import EventLog
from holdfast.system import schedule
from holdfast.system.commands import run_command

log = structlog.get_logger(__name__)

_MAX_TIMEOUT_FACTOR = 4
MAX_PENDING_CHANGES = 100
"""Queue length beyond which the oldest changes are dropped."""
SIGNATURE_HEADER = "X-Holdfast-Signature"


@dataclass(frozen=True, slots=True)
class RoleChange:
    """A change of this node's role. ``at_ms`` is Unix time."""

    cluster: str
    node: str
    role: str
    former_role: str
    epoch: int
    at_ms: float

    def to_json(self) -> bytes:
        """Return the webhook body."""
        return json.dumps(
            {
                "event": "role_change",
                "cluster": self.cluster,
                "node": self.node,
                "role": self.role,
                "former_role": self.former_role,
                "epoch": self.epoch,
                "at_ms": round(self.at_ms),
            }
        ).encode()

    def to_env(self) -> dict[str, str]:
        """Return the command's environment variables."""
        return {
            "HOLDFAST_CLUSTER": self.cluster,
            "HOLDFAST_NODE": self.node,
            "HOLDFAST_ROLE": self.role,
            "HOLDFAST_FORMER_ROLE": self.former_role,
            "HOLDFAST_EPOCH": str(self.epoch),
        }


class RoleChangeHooks:
    """The queue of role changes. They are delivered in order, and the results are recorded in the event log."""

    def __init__(
        self,
        settings: HookSettings,
        cluster: str,
        node: str,
        event_log: EventLog,
        kill_ms: int,
        wall_ms: Callable[[], float] = lambda: time.time() * 1000,
    ) -> None:
        self.settings = settings
        self._cluster = cluster
        self._node = node
        self._event_log = event_log
        self._kill_ms = kill_ms
        self._wall_ms = wall_ms
        self._role = "unknown"
        self._tls: ssl.SSLContext | None = None
        self._pending: asyncio.Queue[RoleChange] = asyncio.Queue(MAX_PENDING_CHANGES)

    def set_role(self, role: str, epoch: int) -> None:
        """Queue a notification if the role has changed. That includes the first role after the agent starts."""
        previous = self._role
        self._role = role
        if previous == role or not (self.settings.on_role_change or self.settings.webhooks):
            return
        if self._pending.full():
            self._pending.get_nowait()
        self._pending.put_nowait(RoleChange(self._cluster, self._node, role, previous, epoch, self._wall_ms()))

    async def run(self) -> None:
        while True:
            change = await self._pending.get()
            await asyncio.gather(self._run_command(change), self._post_all(change))

    async def _post_all(self, change: RoleChange) -> None:
        for number, webhook in enumerate(self.settings.webhooks, 1):
            await self._post(webhook, f"webhook {number}", change)

    async def _run_command(self, change: RoleChange) -> None:
        """Run the command, and repeat it with more time after a timeout, unless the role has changed again."""
        command = self.settings.on_role_change
        if not command:
            return
        timeout = Backoff(self.settings.timeout_s, _MAX_TIMEOUT_FACTOR)
        for _ in range(self.settings.max_attempts):
            outcome = await run_command(command, change.to_env(), timeout.current_s, self._kill_ms)
            self._record_result(change, command[0].partition(" ")[0], outcome.ok, outcome.message)
            if not outcome.timed_out or not self._pending.empty():
                return
            timeout.record_timeout(timeout.current_s)

    async def _post(self, webhook: WebhookSettings, name: str, change: RoleChange) -> None:
        message = ""
        backoff = Backoff(self.settings.retry_delay_s, 2**self.settings.max_attempts)
        for attempt in range(1, self.settings.max_attempts + 1):
            try:
                status = await self._post_once(webhook, change)
            except ConfigurationError as error:
                message = str(error)
                break
            except aiohttp.ClientConnectorError as error:
                message = f"no response: {error.os_error}"
            except TimeoutError:
                message = "no response: timeout"
            except (aiohttp.ClientError, OSError, ValueError) as error:  # their texts can quote the URL
                message = f"no response: {type(error).__name__}"
            else:
                message = f"HTTP status {status}"
                if 200 <= status < 300:
                    self._record_result(change, name, True, f"{message} on attempt {attempt}")
                    return
            if attempt < self.settings.max_attempts:
                await schedule.back_off(backoff)
        self._record_result(change, name, False, f"delivery failed: {message}")

    async def _post_once(self, webhook: WebhookSettings, change: RoleChange) -> int:
        body = change.to_json()
        headers = {"Content-Type": "application/json"}
        if webhook.secret_file is not None:
            headers[SIGNATURE_HEADER] = sign(body, webhook.secret_file)
        if self._tls is None:  # aiohttp's own context may lack the system's CAs (`holdfast.cli.imports`)
            self._tls = await asyncio.to_thread(ssl.create_default_context)
        timeout = aiohttp.ClientTimeout(total=self.settings.timeout_s)
        async with (
            aiohttp.ClientSession(timeout=timeout) as session,
            session.post(webhook.url.get_secret_value(), data=body, headers=headers, ssl=self._tls) as response,
        ):
            return response.status

    def _record_result(self, change: RoleChange, target: str, ok: bool, message: str) -> None:
        self._event_log.record("hook.done", change.epoch, None, role=change.role, target=target, ok=ok, outcome=message)


def sign(body: bytes, secret_file: Path) -> str:
    """Return ``sha256=`` and the body's HMAC. Raises ConfigurationError if the secret cannot be read."""
    try:
        secret = secret_file.read_text().strip()
    except OSError as error:
        raise ConfigurationError(f"hooks.webhooks: secret_file {secret_file}: {error.strerror}") from error
    return "sha256=" + hmac.new(secret.encode(), body, hashlib.sha256).hexdigest()
