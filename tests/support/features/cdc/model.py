"""Three nodes with the real slot service and real files, whose servers only model the slot functions."""

import asyncio
import contextlib
import pickle
import shutil
import struct
from collections.abc import AsyncIterator
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from holdfast.core.model.cluster_state import DeposedLeader, LeaderConfiguration, Member, Quorum
from holdfast.core.model.errors import PostgresError
from holdfast.core.model.lsn import Lsn
from holdfast.features.cdc import primary, service, standby
from holdfast.features.cdc.queries import SlotStore
from holdfast.features.cdc.service import SlotService
from holdfast.features.cdc.types import Slot, SlotFiles, SlotsReport, SyncRequest
from holdfast_lab.memory_dcs import MemoryBackend
from tests.support.agent.context import FakeAgent, fake, returning, running_all
from tests.support.ha.builders import N1, N2, N3

XMIN = 50
_STATE_HEADER = struct.pack("=80xII", 5, 0)
_SEGMENT_BYTES = 16 * 1024**2


class ModelNode(SlotStore):
    """A server as its `SlotStore` and its sessions show it, with its agent and its service."""

    def __init__(self, cluster: ModelCluster, member: Member, directory: Path) -> None:
        self.cluster = cluster
        self.agent = FakeAgent(member, cluster.backend)
        self.slots: dict[str, Slot] = {}
        self.replay_lsn: int | None = None
        """None while it keeps up with the primary."""
        self.free_slots = 10
        self.is_limit_pending = False
        self.has_feedback = False
        self.error: PostgresError | None = None
        """The result of the functions that create and advance slots."""
        self.segment = directory / "pg_wal" / f"{1:08X}{0:016X}"
        for name in ("pg_replslot", "pg_wal", "pg_logical/snapshots"):
            (directory / name).mkdir(parents=True)
        self.segment.touch()
        self.instance = fake(
            node=member.node,
            store=self,
            user=None,
            running=True,
            layout=fake(data_dir=directory, wal_dir=self.segment.parent, owner=None, read_incarnation=lambda: "1"),
            configuration=fake(needs_feedback=False),
            installation=fake(major=18),
            startup_settings={"wal_level": "logical"},
            run_disk_io=returning(lambda purpose, work: work()),
            apply_config=returning(lambda: setattr(self, "has_feedback", self.instance.configuration.needs_feedback)),
            get_session=lambda purpose: self,
        )
        super().__init__(self.instance)
        report = partial(self.agent.findings.replace, "slots")
        self.service = SlotService(
            self.agent, self.instance, cluster, lambda: self.agent.observation, report, self._restart
        )

    def store(self, slot: Slot) -> None:
        """Create a slot, or change one and keep its marker."""
        self.slots[slot.name] = slot
        if not (self._directory / slot.name).exists():
            (self._directory / slot.name).mkdir()
            (self._directory / slot.name / "state").write_bytes(_STATE_HEADER)

    def change(self, **changes: Any) -> None:
        self.store(replace(self.slots["orders"], **changes))

    async def drop(self, name: str) -> None:
        del self.slots[name]
        shutil.rmtree(self._directory / name)

    async def list_slots(self, purpose: str = "") -> dict[str, Slot]:
        return self._add_markers(list(self.slots.values()))

    async def read_feedback(self) -> dict[str, int | None]:
        return {node.instance.node: XMIN if node.has_feedback else None for node in self.cluster.nodes}

    async def classify_walsenders(self, pids: set[int]) -> dict[int, bool]:
        return {pid: pid == DIRECT_PID for pid in pids}

    async def read_decoded_counts(self) -> dict[str, int]:
        return dict.fromkeys(self.slots, self.cluster.decoded_count)

    async def read_capacity(self) -> tuple[int, bool, int]:
        return self.free_slots, self.is_limit_pending, _SEGMENT_BYTES

    async def read_replay_lsn(self) -> Lsn:
        return Lsn(self.replay_lsn or self.cluster.flush_lsn)

    async def read_files(self, slot: Slot) -> SlotFiles | None:
        return SlotFiles((_STATE_HEADER + pickle.dumps(self.slots[slot.name])).hex(), Lsn(400), {"0-190.snap": "00"})

    async def fetch(self, query: str, arguments: tuple[str, ...] = (), deadline_ms: int | None = 0) -> None:
        function = query.removeprefix("SELECT ").partition("(")[0]
        replay_lsn = await self.read_replay_lsn()
        if self.error is not None:
            raise self.error
        if function == "pg_create_logical_replication_slot":
            self.store(Slot(arguments[0], "app", arguments[1], replay_lsn, replay_lsn, XMIN, is_temporary=True))
        elif function == "pg_copy_logical_replication_slot":
            self.store(replace(self.slots[arguments[0]], name=arguments[1], is_temporary=False))
        elif function == "pg_replication_slot_advance":
            slot = self.slots[arguments[0]]
            self.store(replace(slot, confirmed_lsn=max(slot.confirmed_lsn, min(Lsn.parse(arguments[1]), replay_lsn))))
        elif function == "pg_drop_replication_slot":
            await self.drop(arguments[0])

    async def close(self) -> None:
        """End a session."""

    async def _restart(self) -> tuple[bool, str]:
        self.cluster.restarts.append((self.instance.node, asyncio.get_running_loop().time()))
        if self.cluster.restart_helps:
            asyncio.get_running_loop().call_soon(self._start)
        return True, ""

    def _start(self) -> None:
        self.instance.before_standby_start()
        for directory in self._directory.iterdir():
            if directory.name not in self.slots:
                self.slots[directory.name] = pickle.loads((directory / "state").read_bytes()[len(_STATE_HEADER) :])


DIRECT_PID = 7
"""The walsender of a consumer that bypasses the proxies."""
RELAYED_PID = 8


class ModelCluster:
    """The nodes, of which n1 is the primary at first, and the network between their agents."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, directory: Path) -> None:
        self.backend = MemoryBackend()
        self.flush_lsn = 1000
        self.quorum_lsn = 1000
        self.decoded_count = 0
        self.restarts: list[tuple[str, float]] = []
        self.restart_helps = True
        for module in (primary, service, standby):
            monkeypatch.setattr(module, "SlotStore", lambda instance: instance.store)
        monkeypatch.setattr(standby, "new_admin_session", lambda instance, database, settings: instance.store)
        monkeypatch.setattr(primary, "sample_quorum_progress", returning(lambda instance: self))
        monkeypatch.setattr("os.fsync", lambda descriptor: None)
        self.nodes = [ModelNode(self, member, directory / member.node) for member in (N1, N2, N3)]
        self.n1, self.n2, self.n3 = self.nodes

    @contextlib.asynccontextmanager
    async def run(self, *, ready: bool = True, **changes: Any) -> AsyncIterator[None]:
        """Run the services with the slot ``orders``, which has confirmed 1000. With ``ready``, wait for its copies."""
        self.n1.store(replace(Slot("orders", "app", "pgoutput", Lsn(1000), Lsn(400), XMIN), **changes))
        async with running_all(*(node.service.run() for node in self.nodes)):
            if ready:
                await asyncio.sleep(4.2)
                assert await self.list_problems() == {}
            yield

    async def promote(self, node: ModelNode) -> None:
        """Fail over from n1, which stops."""
        self.n1.agent.is_serving = False
        await node.instance.before_promotion()
        quorum = Quorum(frozenset(other.agent.member for other in self.nodes if other is not node), 1)
        committed = LeaderConfiguration(node.agent.member, 2, quorum)
        state = replace(node.agent.state, epoch=2, committed=committed, deposed_leaders=(DeposedLeader("n1", 2),))
        for other in self.nodes:
            other.agent.state = state

    async def read_report(self) -> SlotsReport:
        (leader,) = (node for node in self.nodes if node.agent.serves_writes())
        return await leader.service.require_primary().read_report()

    async def list_problems(self) -> dict[str, str]:
        """Return for each standby why its copy of the only slot is not ready."""
        (status,) = (await self.read_report()).slots
        return status.not_ready_on

    async def list_gaps(self) -> list[tuple[str, int]]:
        return [(gap.name, gap.epoch) for gap in (await self.read_report()).gaps]

    async def exchange(self, api_url: str, path: str, body: bytes) -> bytes:
        (node,) = (node for node in self.nodes if f"//{node.instance.node}:" in api_url)
        return (await node.service.require_primary().answer(SyncRequest.from_json(body))).to_json()

    async def close(self) -> None:
        """Close the `PrimaryClient`."""
