"""holdfast-helper.service, which runs as root and sets the firewall at the agent's request.

PostgreSQL has the agent's user, so no request is trusted. A request names no command and no table: those
come from a file of root's.
"""

import asyncio
import json
import os
import shutil
from collections.abc import Callable
from contextlib import closing
from typing import Final

import structlog
from pydantic import model_validator

from holdfast.agent.fencing.firewall import FirewallRules, build_commands, name_table, replace_table
from holdfast.core.config.removed_settings import drop_removed_settings
from holdfast.core.config.settings import ClusterName, IsolationSettings
from holdfast.core.config.validation import Section
from holdfast.core.model.cluster_state import NodeName
from holdfast.core.model.errors import ConfigurationError, HoldfastError
from holdfast.system import helper_client
from holdfast.system.files import write_if_changed

log = structlog.get_logger(__name__)

_MAX_ERROR_CHARACTERS: Final = 1000


class HelperSettings(Section):
    """The actions that the service permits."""

    cluster: ClusterName
    node: NodeName
    firewall_port: int | None = None
    """The only port that the agent may block."""

    @model_validator(mode="before")
    @classmethod
    def _ignore_removed_settings(cls, values: object) -> object:
        return drop_removed_settings("helper", values)


class _FirewallRequest(Section):
    firewall: FirewallRules | None


class Helper:
    """The handler of connections. It reads its settings for each request, so a change needs no restart."""

    def __init__(self, read_settings: Callable[[], HelperSettings]) -> None:
        self._read_settings = read_settings
        self._firewall_lock = asyncio.Lock()
        """Keeps the order of the requests, so that one that the agent has given up cannot undo a later one."""

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Answer one request."""
        response: dict[str, object] = {"error": None}
        with closing(writer):
            try:
                request = _FirewallRequest.model_validate_json(await reader.readline())
                await self._execute(request, self._read_settings())
                log.info("helper.done", request=request.model_dump_json())
            except (HoldfastError, OSError, ValueError) as error:
                message = str(error)[:_MAX_ERROR_CHARACTERS]
                log.warning("helper.failed", error=message)
                response = {"error": message, "is_at_ceiling": False}  # an agent of 0.3.0 requires the key
            writer.write(json.dumps(response).encode() + b"\n")

    async def _execute(self, request: _FirewallRequest, settings: HelperSettings) -> None:
        rules = request.firewall
        if rules is not None and rules.port != settings.firewall_port:
            raise ConfigurationError(
                f"port {rules.port} may not be blocked: set firewall_port in {helper_client.CONFIG_FILE}"
            )
        table = name_table(settings.cluster, settings.node)
        async with self._firewall_lock:
            # The unit runs this file when the process has ended, for whatever reason.
            write_if_changed(
                helper_client.SOCKET_PATH.with_name("unblock.nft"), f"{build_commands(table, None)}\n", None
            )
            await replace_table(table, rules, IsolationSettings().command_timeout_s)


async def run_helper(read_settings: Callable[[], HelperSettings]) -> None:
    """Serve the user postgres until cancelled. Raises `ConfigurationError` and `OSError`."""
    read_settings()
    os.umask(0o077)
    async with await asyncio.start_unix_server(Helper(read_settings).serve, helper_client.SOCKET_PATH) as server:
        shutil.chown(helper_client.SOCKET_PATH, "postgres")
        await server.serve_forever()
