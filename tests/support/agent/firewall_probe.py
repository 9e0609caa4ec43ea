"""Script that exercises nftables isolation in a network namespace and prints JSON. Run by test_firewall.py."""

import asyncio
import contextlib
import json
import subprocess
import sys
from collections.abc import AsyncIterator, Collection
from pathlib import Path

from holdfast.agent.fencing.isolation import NodeIsolation
from holdfast.core.config.settings import IsolationSettings, NodeSettings, parse_settings
from holdfast.core.config.timeouts import Timeouts
from holdfast.dcs.event_log import EventLog
from holdfast_lab.memory_dcs import MemoryDcs
from tests.unit.ha.test_isolation import REJOINED, seen_by_n1

NODE, INVESTIGATOR, CLIENT, NEIGHBOUR = (f"10.99.0.{n}" for n in (1, 2, 3, 4))
POSTGRES, API = 5432, 8008
TIMEOUT_S = 10
CONFIG = f"""
[node]
name = "n1"
state_dir = "{{directory}}"
[postgres]
data_dir = "/nowhere"
host = "{NODE}"
port = {POSTGRES}
socket_dir = "/nowhere"
superuser_password_file = "/nowhere"
replication_password_file = "/nowhere"
[api]
port = {API}
token_file = "/nowhere"
[dcs]
endpoints = ["http://127.0.0.1:1"]
[cluster]
name = "some-cluster"
"""


class StoppedServer:
    """Stub of a server that was shut down cleanly."""

    def set_isolation(self, hba_rules: Collection[str] | None) -> None:
        pass

    async def apply_isolation(self) -> None:
        pass

    async def is_crashed_primary(self) -> bool:
        return False


class Agent:
    """The isolation component of an agent, with stub dependencies."""

    def __init__(self, directory: Path, *, nftables: bool = True) -> None:
        settings = parse_settings(CONFIG.format(directory=directory), NodeSettings, "here")
        isolation = IsolationSettings(nftables=nftables, investigator_addresses=(INVESTIGATOR,))
        dcs = MemoryDcs("some-cluster", owner="n1")
        self.event_log = EventLog(dcs, "n1", Timeouts())
        self._done = asyncio.Event()
        configured = settings.model_copy(update={"isolation": isolation})
        self.isolation = NodeIsolation(configured, StoppedServer(), dcs, self.event_log, self._done.set)

    async def lose_leadership(self) -> str | None:
        """Observe a new leader, and return the isolation description."""
        self._done.clear()
        self.isolation.observe(seen_by_n1())
        await asyncio.wait_for(self._done.wait(), TIMEOUT_S)
        return self.isolation.description

    async def rejoin(self) -> str | None:
        """Observe that the node streams from the leader, and return the isolation description."""
        self._done.clear()
        self.isolation.observe(seen_by_n1(**REJOINED))
        await asyncio.wait_for(self._done.wait(), TIMEOUT_S)
        return self.isolation.description


async def try_connect(source: str, host: str, port: int) -> str:
    try:
        async with asyncio.timeout(TIMEOUT_S):
            _, writer = await asyncio.open_connection(host, port, local_addr=(source, 0))
    except ConnectionRefusedError:
        return "refused"
    except TimeoutError:
        return "timeout"
    writer.close()
    return "connected"


async def try_all_connections() -> dict[str, str]:
    return {
        "investigator": await try_connect(INVESTIGATOR, NODE, POSTGRES),
        "client": await try_connect(CLIENT, NODE, POSTGRES),
        "itself": await try_connect(NODE, NODE, POSTGRES),
        "client to agent": await try_connect(CLIENT, NODE, API),
        "client to neighbour": await try_connect(CLIENT, NEIGHBOUR, POSTGRES),
        "itself to neighbour": await try_connect(NODE, NEIGHBOUR, POSTGRES),
    }


def nft(command: str) -> str:
    return subprocess.run(["nft", command], capture_output=True, text=True, check=True).stdout


@contextlib.asynccontextmanager
async def serving() -> AsyncIterator[None]:
    """Run echo servers in place of PostgreSQL, the agent and a neighbouring server."""

    async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while data := await reader.read(100):
            writer.write(data)
        writer.close()

    with contextlib.ExitStack() as stack:
        for host, port in ((NODE, POSTGRES), (NODE, API), (NEIGHBOUR, POSTGRES)):
            server = await asyncio.start_server(echo, host, port)
            # Since Python 3.12, `async with` would wait for the connection whose end the firewall has dropped.
            stack.callback(server.close)
        yield


async def try_existing_session(agent: Agent) -> str:
    """Return the effect of the isolation on an established connection."""
    reader, writer = await asyncio.open_connection(NODE, POSTGRES, local_addr=(CLIENT, 0))
    writer.write(b"before")
    assert await reader.read(100) == b"before"
    await agent.lose_leadership()
    writer.write(b"after")
    try:
        async with asyncio.timeout(TIMEOUT_S):
            return (await reader.read(100)).decode()
    except ConnectionResetError:
        return "reset"
    except TimeoutError:
        return "timeout"
    finally:
        writer.transport.abort()


async def trial(directory: Path) -> dict[str, object]:
    results: dict[str, object] = {}
    state_file = directory / "isolation.json"
    nft("add table inet theirs")
    theirs = nft("list ruleset")
    async with serving():
        results["before"] = await try_all_connections()
        agent = Agent(directory)
        await agent.isolation.prepare()
        results["existing session"] = await try_existing_session(agent)
        results["isolated"] = await try_all_connections()
        results["description"] = agent.isolation.description
        results["state file"] = state_file.exists()

        later = Agent(directory)  # the previous agent was killed
        await later.isolation.prepare()
        results["blocked after restart"] = later.isolation.blocks_clients
        results["description after restart"] = await later.lose_leadership()
        results["resumed"] = [e.detail["resumed"] for e in later.event_log.recent]
        results["still isolated"] = await try_connect(CLIENT, NODE, POSTGRES)
        results["description after rejoin"] = await later.rejoin()
        results["after"] = await try_all_connections()
        results["leftovers"] = (nft("list ruleset") != theirs, state_file.exists())
        results["event_log"] = [(e.kind, e.detail.get("measures")) for e in later.event_log.recent]

        ending = Agent(directory)
        await ending.isolation.prepare()
        await ending.lose_leadership()
        await ending.isolation.close()
        results["leftovers after exit"] = (nft("list ruleset") != theirs, state_file.exists())

        killed = Agent(directory)
        await killed.isolation.prepare()
        await killed.lose_leadership()
        without = Agent(directory, nftables=False)
        await without.isolation.prepare()
        await without.rejoin()
        results["leftovers after disabling nftables"] = (nft("list ruleset") != theirs, state_file.exists())
    return results


def main() -> None:
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    for address in (NODE, INVESTIGATOR, CLIENT, NEIGHBOUR):
        subprocess.run(["ip", "addr", "add", f"{address}/32", "dev", "lo"], check=True)
    print(json.dumps(asyncio.run(trial(Path(sys.argv[1])))))


if __name__ == "__main__":
    main()
