"""A request to an agent whose host loses power before it responds."""

import asyncio
import signal

import pytest

from holdfast.api.agent_client import AgentUnavailableError
from holdfast_lab.drill.hosts.cluster import API_PORT, HostCluster
from holdfast_lab.drill.hosts.probes import wait_until

pytestmark = pytest.mark.live


async def test_request_fails_although_the_rebooted_agent_has_a_lease(cluster: HostCluster) -> None:
    host = cluster.hosts["n3"]
    client = cluster.agent_client("n3")
    agent = cluster.agent("n3")
    assert agent is not None
    await client.fetch_report()  # a stopped process could not complete the TLS handshake
    agent.send_signal(signal.SIGSTOP)
    request = asyncio.create_task(client.submit("/config/check", {"parameters": {}, "hba": []}, 60_000))

    async def is_acknowledged() -> bool:
        """Check that the request will not be sent again, which would reveal the reboot."""
        command = "ss", "-Htn", "state", "established", "dst", f"{host.address}:{API_PORT}"
        process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
        sockets, _ = await process.communicate()
        return all(line.split()[1] == b"0" for line in sockets.splitlines())

    assert await wait_until(is_acknowledged, 10)
    host.power_off()
    host.power_on()
    with pytest.raises(AgentUnavailableError):
        await asyncio.wait_for(request, 75)
