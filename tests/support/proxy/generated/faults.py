"""Failures of servers and actions of operators, with the changes that agents would make in the DCS."""

import asyncio
from collections.abc import Coroutine
from functools import partial
from typing import TYPE_CHECKING

from holdfast.core.model.cluster_state import (
    ClusterState,
    EpochPhase,
    LeaderConfiguration,
    Member,
    NodeRecord,
    NodeState,
    Quorum,
)
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.first_response import WriteRestriction
from holdfast.core.model.hold import HoldRequest
from tests.support.proxy.generated.ledger import Commit
from tests.support.proxy.generated.servers import Node, Process

if TYPE_CHECKING:
    from tests.support.proxy.generated.scenario import Scenario

KEYS = DcsKeys("main")
_WEIGHTS = {"terminate": 4, "cut": 4, "crash": 5, "switchover": 1, "pause": 1, "hold": 2, "restrict": 0.3}


def _to_member(node: Node) -> Member:
    return Member(node.name, "00000001")


class Faults:
    def __init__(self, scenario: Scenario) -> None:
        self.rate = 0.0
        """Probability of a fault at each step of a backend. Most are the proxy's own, so others count more."""
        self._scenario = scenario
        self._servers = scenario.servers
        self._network = scenario.network
        self._random = scenario.random
        self._tasks: dict[str, asyncio.Task[None]] = {}
        leader = LeaderConfiguration(_to_member(self._servers.primary), 1, self._build_quorum())
        nodes = tuple(self._servers.nodes)
        self._state = ClusterState("main", "c" * 32, "1", 1, EpochPhase.SERVING, None, nodes, leader)

    @property
    def is_active(self) -> bool:
        return not all(task.done() for task in self._tasks.values())

    async def publish_cluster(self) -> None:
        for node in self._servers.nodes.values():
            await self._publish_node(node)
        await self._publish(self._state)

    def on_step(self, process: Process) -> None:
        if self._random.random() >= (12 * self.rate if process.is_running_for_client else self.rate):
            return
        if process.is_sampler or not process.is_alive:
            return
        (kind,) = self._random.choices(list(_WEIGHTS), list(_WEIGHTS.values()))
        group = "nodes" if kind in ("crash", "switchover") else kind
        if group in self._tasks and not self._tasks[group].done():
            return
        self._network.log("fault", f"{kind} at {process.name}")
        self._scenario.coverage[f"fault {kind}"] += 1
        if (rest := self._begin(kind, process)) is not None:
            self._tasks[group] = asyncio.create_task(rest)

    def _begin(self, kind: str, process: Process) -> Coroutine[None, None, None] | None:
        """Apply the immediate part of a fault, and return the rest."""
        match kind:
            case "terminate":
                process.terminate()
            case "cut":  # the backend still runs what it has received
                process.link.cut(self._random.choice((0, 0, 20)))
            case "crash":
                self._servers.stop(process.node, partial(Process.crash, silence_ms=self._random.choice((0, 0, 300))))
                is_replaced = process.node is self._servers.primary and self._random.random() < 0.85
                return self._fail_over() if is_replaced else self._restart(process.node)
            case "switchover":
                return self._switch_over()
            case "pause":
                return self._pause()
            case "hold":
                return self._hold()
            case "restrict":
                return self._restrict_writes()
        return None

    async def _sleep(self) -> None:
        await self._network.sleep(self._random.choice((1, 3, 10, 10, 30, 30, 200)))

    def _list_standbys(self) -> list[Node]:
        return [node for node in self._servers.nodes.values() if node is not self._servers.primary]

    def _build_quorum(self) -> Quorum:
        return Quorum(frozenset(map(_to_member, self._list_standbys())), 1)

    async def _publish(self, state: ClusterState) -> None:
        self._state = state
        self._network.log("cluster", f"epoch {state.epoch} is {state.phase} (primary {self._servers.primary.name})")
        await self._scenario.dcs.put(KEYS.cluster_state, state.to_json())

    async def _publish_node(self, node: Node) -> None:
        state = NodeState.PRIMARY if node is self._servers.primary else NodeState.STANDBY
        record = NodeRecord(_to_member(node), state, self._servers.epoch, node.name, 5432, f"http://{node.name}")
        await self._scenario.dcs.put(KEYS.node(node.name), record.to_json())

    async def _restart(self, node: Node) -> None:
        await self._sleep()
        node.is_up = True
        node.replayed = self._random.randint(0, node.replayed)  # replay begins at the last restartpoint
        ledger = self._servers.ledger
        position = len(ledger.commits) if node is self._servers.primary else ledger.replicated
        self._servers.replicate(self._servers.epoch, position)

    async def _fail_over(self, candidate: Node | None = None) -> None:
        servers = self._servers
        ledger = servers.ledger
        former = servers.primary
        candidate = candidate or self._random.choice(self._list_standbys())
        await self._sleep()
        await self._publish(self._state.open_epoch())
        await self._publish(self._state.with_candidate(_to_member(candidate)))
        await self._sleep()
        ledger.truncate(self._random.randint(ledger.replicated, len(ledger.commits)))
        servers.primary = candidate
        servers.epoch = self._state.epoch
        servers.replicate(servers.epoch, ledger.commit(Commit()))
        former.is_up = True
        self._state = self._state.with_leader(_to_member(candidate), self._build_quorum())
        await self.publish_cluster()

    async def _switch_over(self) -> None:
        target = self._random.choice(self._list_standbys())
        await self._publish(self._state.with_switchover_target(target.name))
        await self._sleep()
        if self._random.random() < 0.3:
            await self._publish(self._state.with_switchover_target(None))
            return
        self._servers.stop(self._servers.primary, Process.terminate)
        await self._fail_over(target)

    async def _pause(self) -> None:
        """Hold new transactions as the switch of a major upgrade does, and replace the server connections."""
        proxy = self._scenario.proxy
        proxy.set_switching(True)
        proxy.reconnector.reconnect()
        await self._sleep()
        self._network.log("cluster", "resumes")
        proxy.set_switching(False)

    async def _hold(self) -> None:
        dcs = self._scenario.dcs
        lease = await dcs.grant_lease(60)
        reprepare = self._random.random() < 0.3
        epoch = self._random.choice((None, self._servers.epoch))  # a switchover's hold also saves sequence values
        request = HoldRequest(lease.id, "a test", None, None, 20, 150, reprepare=reprepare, epoch=epoch)
        await dcs.put(f"{KEYS.holds}{lease.id}", request.to_json(), lease)
        await self._sleep()
        await dcs.revoke_lease(lease)

    async def _restrict_writes(self) -> None:
        self._scenario.agent.write_restriction = WriteRestriction("a test", self._random.choice((None, 5.0)))
        await self._network.sleep(400)
        self._scenario.agent.write_restriction = None
