"""Service that copies the primary region's cluster-wide PostgreSQL configuration to the standby region."""

import time
from dataclasses import dataclass

from aiohttp import ClientTimeout

from holdfast.agent.ha_loop import Agent
from holdfast.api.agent_client import AgentClient
from holdfast.core.model.cluster_config import ClusterConfig, NodeConfigStatus
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import HoldfastError
from holdfast.core.model.findings import Finding, Severity
from holdfast.dcs.interface import ABSENT_REVISION
from holdfast.ha.region import acts_for_relay
from holdfast.postgres.instance import Instance
from holdfast.system import pacing
from holdfast.system.security.http_client import create_session
from holdfast.system.security.tokens import Tokens

_FAILURE_REPORT_THRESHOLD = 10
"""Consecutive failures after which they are reported. A failover in either region causes fewer."""


@dataclass(frozen=True, slots=True)
class RegionConfigCopier:
    """The relay's poller of the primary's configuration. A difference becomes a new version in the region's DCS."""

    agent: Agent
    instance: Instance
    token: Tokens

    async def run(self) -> None:
        agent = self.agent
        failures = 0
        timeouts = agent.settings.timeouts
        timeout = ClientTimeout(total=timeouts.agent_statement_timeout_ms / 1000)
        async with create_session(agent.settings.tls, timeout) as session:
            while True:
                await pacing.pause(timeouts.role_check_interval_ms)
                findings = []
                try:
                    if (primary := agent.find_remote_primary()) is not None:
                        await self._copy(AgentClient(session, primary.api_url, self.token.headers))
                    failures = 0
                except HoldfastError as error:
                    failures += 1
                    findings = [_describe_failure(error)] if failures >= _FAILURE_REPORT_THRESHOLD else []
                agent.findings.replace("region configuration", findings)

    async def _copy(self, primary: AgentClient) -> None:
        agent = self.agent
        o = self.agent.observation
        if o is None or o.cluster_state is None or o.region is None or not acts_for_relay(o, o.cluster_state):
            return
        timeout_ms = o.timeouts.agent_statement_timeout_ms
        remote = (await primary.get("/config?brief=1", NodeConfigStatus.from_json, timeout_ms)).config
        # A primary without any version may only have lost it, and the agents restore a key that etcd has lost.
        if not remote.history or agent.find_remote_primary() is None:
            return
        entry = agent.dcs_cache.config_entry
        copy = self.instance.configuration.cluster_config
        stored = ClusterConfig() if entry is None else ClusterConfig.from_json(entry.value)
        local = max(stored, copy, key=lambda config: config.changed_at_ms)
        author = f"{remote.history[-1].author}, in region {o.region.peer}"
        revised = local.revise(remote.parameters, remote.hba, author, round(time.time() * 1000))
        if revised is not local:
            revision = ABSENT_REVISION if entry is None else entry.revision
            await agent.dcs.compare_and_swap(DcsKeys(o.cluster_state.cluster).config, revised.to_json(), revision)


def _describe_failure(error: HoldfastError) -> Finding:
    message = "the configuration of the primary region cannot be copied"
    hint = "Give both regions the same api.token_file, and check this region's etcd."
    return Finding("config_not_copied", Severity.WARNING, message, f"{error}.", hint)
