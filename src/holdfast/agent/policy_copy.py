"""The service that keeps a copy of the policy on disk, from which a rebuild of the DCS restores it.

With the default policy instead, the cluster could expire backups early or promote a node that must not be promoted.
The copy also reveals a DCS that was restored with an earlier policy.
"""

import re
from functools import partial
from pathlib import Path

import structlog
from aiohttp import web

from holdfast.agent.ha_loop import Agent
from holdfast.api.service import ServiceRoute, build_file_handler
from holdfast.core.model.errors import StoredStateError
from holdfast.dcs.interface import ABSENT_REVISION
from holdfast.ha.dcs_rebuild import POLICY_COPY_FILE, POLICY_COPY_PATH, PolicyCopy
from holdfast.postgres.instance import Instance
from holdfast.system import pacing
from holdfast.system.disk import run_on_disk_thread
from holdfast.system.files import write_durably

log = structlog.get_logger(__name__)


class PolicyCopier:
    """The service of one node. `run` raises `OSError` if the file cannot be written."""

    def __init__(self, agent: Agent, instance: Instance) -> None:
        self._agent = agent
        self._path = instance.state_dir / POLICY_COPY_FILE
        self._owner = instance.layout.owner
        self.unsaved: PolicyCopy | None = None
        """A copy that is newer than the file, for example because the disk is full."""

    def load(self) -> None:
        """Read the file, if there is one. Call this before the agent acts on the DCS's policy."""
        cache = self._agent.dcs_cache
        try:
            cache.policy_copy = PolicyCopy.from_json(self._path.read_bytes())
        except FileNotFoundError:
            return
        except (OSError, StoredStateError) as error:
            log.error("policy_copy.unreadable", path=str(self._path), reason=str(error))
            cache.unreadable_copy_epoch = self._agent.promised_epoch

    async def run(self) -> None:
        agent = self._agent
        cache = agent.dcs_cache
        saved = None
        while True:
            await pacing.tick(agent.settings.timeouts.policy_copy_interval_ms)
            version = agent.epoch, cache.policy_revision
            is_acceptable = agent.is_policy_current and cache.policy_revision != ABSENT_REVISION
            if version != saved and is_acceptable and cache.cluster_state is not None:
                self.unsaved = PolicyCopy(*version, agent.policy.to_json().decode(), cache.cluster_state.cluster_id)
                cache.policy_copy = self.unsaved
            if (copy := self.unsaved) is not None:
                await run_on_disk_thread(partial(write_durably, self._path, copy.to_json(), self._owner))
                saved = copy.epoch, copy.revision
                self.unsaved = None


def build_route(copier: PolicyCopier | None, state_dir: Path | None) -> ServiceRoute:
    """Return the route that sends the newest copy. A witness has none."""
    send_file = build_file_handler(state_dir, re.escape(POLICY_COPY_FILE))

    async def handle(request: web.Request) -> web.StreamResponse:
        if copier is not None and copier.unsaved is not None:
            return web.Response(body=copier.unsaved.to_json())
        return await send_file(request)

    return ServiceRoute("GET", POLICY_COPY_PATH, handle, needs_cluster_token=True)
