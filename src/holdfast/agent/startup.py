"""The checks of a node's directories before its agent starts, and the creation of its `Server`."""

import asyncio
import os
from pathlib import Path

import structlog

from holdfast.agent.http_api import serve_probes
from holdfast.agent.persistent_state import RELEASED_FILE, STATE_FILE
from holdfast.core.config.settings import NodeSettings
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import ConfigurationError, DcsUnavailableError
from holdfast.core.model.host_facts import MAX_TESTED_MAJOR
from holdfast.dcs.interface import Dcs
from holdfast.postgres.config import CONF_FILE
from holdfast.postgres.installation import find_installation
from holdfast.postgres.layout import InstanceLayout
from holdfast.postgres.process import find_server_processes
from holdfast.postgres.server import Server
from holdfast.system import schedule
from holdfast.system.files import remove_durably, revoke_group_access

log = structlog.get_logger(__name__)


def create_server(settings: NodeSettings) -> Server:
    """Create the state directory, and return the node's server. Raises `HoldfastError`."""
    try:
        settings.node.state_dir.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise ConfigurationError(
            f"node.state_dir: could not create {settings.node.state_dir} ({error.strerror}): choose another directory"
        ) from error
    name = settings.node.name
    state_dir = settings.node.state_dir
    postgres = settings.postgres
    _require_adopted(postgres.data_dir, state_dir)
    major = InstanceLayout(postgres.data_dir, postgres.socket_dir, None).read_major_version()
    installation = find_installation(postgres.bin_dir, state_dir / "postgresql", postgres.os_user, major)
    if installation.major > MAX_TESTED_MAJOR:
        log.warning("postgres.untested_version", installation=str(installation), newest_tested=MAX_TESTED_MAJOR)
    server = Server(postgres, name, installation, settings.timeouts, state_dir)
    server.instance.layout.repair_modes()  # a rewind can precede the first start
    revoke_group_access(state_dir, server.instance.user)
    return server


def _require_adopted(data_dir: Path, state_dir: Path) -> None:
    """Refuse to start next to a restore, or a server that Holdfast has never managed: the HA loop would stop it."""
    marker = InstanceLayout(data_dir.resolve(), data_dir, None).restore_marker
    if os.path.exists(marker):
        raise ConfigurationError(
            f"the restore into {data_dir} has not finished: wait for it, or run it again. If you have put the former "
            f"data directory back instead, remove {marker}"
        )
    known = (data_dir / CONF_FILE, state_dir / STATE_FILE, state_dir / RELEASED_FILE)
    if not any(map(os.path.exists, known)) and find_server_processes(data_dir):
        raise ConfigurationError(
            f"a server that Holdfast does not manage is running in {data_dir}: run `holdfast adopt` before you start "
            "the agent, or correct postgres.data_dir"
        )


async def require_finished_adoption(settings: NodeSettings, dcs: Dcs) -> None:
    """Refuse to start during an adoption, because the agent would stop the server, at the latest when it exits.

    Only the DCS tells a standby that the last run has ended, so the first start after an adoption waits for it.
    """
    marker = InstanceLayout(settings.postgres.data_dir, settings.postgres.socket_dir, None).adoption_marker
    if not await asyncio.to_thread(os.path.exists, marker):
        return
    async with serve_probes(settings.api):
        while await asyncio.to_thread(os.path.exists, marker):
            try:
                entry = await dcs.get(DcsKeys(settings.cluster.name).cluster_state)
            except DcsUnavailableError as error:
                log.warning("dcs.unresponsive", reason=str(error))
                await schedule.back_off(settings.timeouts.min_retry_delay_ms / 1000)
                continue
            if entry is None:
                raise ConfigurationError(
                    f"the adoption is not complete ({marker} exists, and the DCS has no cluster state): run "
                    "`holdfast adopt` on every node, and then on the primary again, before you start the agent"
                )
            remove_durably(marker)
