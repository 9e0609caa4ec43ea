"""The member changes of ``holdfast apply``, on a model of the operations that it combines."""

import asyncio
import itertools
from contextlib import suppress
from dataclasses import dataclass, field, replace
from types import SimpleNamespace
from typing import Any, cast

import pytest

from holdfast.api.procedure.runner import open_procedure, read_procedure
from holdfast.api.procedure.types import ProcedureKind, ProcedureRecord
from holdfast.cluster.membership import NotAMemberError
from holdfast.core.config.policy import DEFAULT_POLICY, Policy
from holdfast.core.model.cluster_state import (
    NO_QUORUM,
    ClusterState,
    LeaderConfiguration,
    Member,
    NodeChange,
    NodeOperation,
)
from holdfast.core.model.errors import ConfigurationError, HoldfastError
from holdfast.features.deploy.apply import members
from holdfast.features.deploy.apply.members import MemberChanger, list_begun_changes
from holdfast.features.deploy.apply.rules import plan_members
from holdfast.features.deploy.apply.types import DeclaredMembers
from holdfast_lab.memory_dcs import MemoryDcs
from tests.support.dcs.cluster_client import create_client
from tests.support.ha.builders import make_state
from tests.support.simulated_time import in_simulated_time

ADD, REMOVE = NodeOperation.ADD, NodeOperation.REMOVE
RECORD = ProcedureRecord(ProcedureKind.APPLY, "", "the change", "holdfast apply FILE", None)


class Killed(Exception):
    pass


@dataclass
class Cluster:
    """Members with names of one letter. Only ``w`` is a witness."""

    voters: str = "abcd"
    primary: str = "a"
    down: str = ""
    startable: str = ""
    pending: NodeChange | None = None
    unfinished: set[str] = field(default_factory=set)
    """The members whose clone, or whose removal from etcd, no command has waited for."""
    refused: tuple[str, ...] = ()
    has_unlogged_rows: bool = False
    is_paused: bool = False
    steps_left: int = -1
    changes: list[str] = field(default_factory=list)
    lines: list[str] = field(default_factory=list)
    dcs: MemoryDcs = field(default_factory=lambda: MemoryDcs("main"))

    async def apply(self, declared: str, *, dry_run: bool = False, changes_policy: bool = False) -> None:
        nodes, _, witnesses = declared.partition(" ")
        async with open_procedure(create_client(self.dcs), RECORD, self.lines.append, dry_run=dry_run) as procedure:
            state = await self.read_cluster_state()
            wanted = DeclaredMembers(nodes=tuple(nodes), witnesses=tuple(witnesses))
            changes = plan_members(wanted, state.data_nodes, state.witnesses, list_begun_changes(procedure, state))
            changer = MemberChanger(cast(Any, self), procedure, changes)
            await changer.check(state, changes_policy=changes_policy)
            if not dry_run:
                await changer.add()
                await changer.remove()
                assert procedure.data == {}

    def step(self) -> None:
        self.steps_left -= 1
        if self.steps_left == -1:
            raise Killed

    async def read_cluster_state(self) -> ClusterState:
        committed = LeaderConfiguration(Member(self.primary, "00000001"), 1, NO_QUORUM)
        witnesses = ("w",) if "w" in self.voters else ()
        state = replace(make_state(), voters=tuple(self.voters), witnesses=witnesses, committed=committed)
        return replace(state, node_change=self.pending)

    async def read_policy(self) -> Policy:
        return DEFAULT_POLICY.model_copy(update={"paused": self.is_paused})

    async def node_records(self) -> dict[str, object]:
        return {
            name: SimpleNamespace(postgres_port=0 if name == "w" else 1) for name in "abcdefw" if name not in self.down
        }

    async def fetch_voter_reports(self) -> dict[str, object]:
        return {name: None if name in self.down else "report" for name in self.voters}

    async def find_serving_primary(self) -> str:
        return self.primary

    async def require_serving_primary(self, action: str) -> str:
        return self.primary

    def can_start_node(self, name: str) -> bool:
        return name in self.startable

    def agent_client(self, node: str) -> Cluster:
        return self

    async def fetch_unlogged_relations(self) -> list[str]:
        return ["sessions"] * self.has_unlogged_rows

    async def plan_node_change(self, operation: NodeOperation, node: str) -> None:
        if self.pending is not None and self.pending.node != node:
            raise HoldfastError("another change is pending")
        if node in self.refused or (operation is REMOVE and node == self.primary):
            raise HoldfastError(f"cannot {operation.value} {node}")
        if operation is REMOVE and node not in (*self.voters, *self.unfinished):
            raise NotAMemberError(node)

    async def change_node(self, operation: NodeOperation, node: str, progress: object) -> str:
        await self.plan_node_change(operation, node)
        self.step()
        self.pending = NodeChange(operation, node, is_witness=operation is ADD and node == "w")
        self.unfinished.add(node)
        self.step()
        self.pending = None
        self.voters = self.voters.replace(node, "") + (node if operation is ADD else "")
        self.step()
        self.unfinished.remove(node)
        self.changes.append(f"{'+' if operation is ADD else '-'}{node}")
        self.step()
        return "changed"

    async def dry_run_switchover(self, target: None) -> None:
        if self.has_unlogged_rows or "switchover" in self.refused:
            raise HoldfastError("cannot switch over")

    async def switch_over(self, target: None, progress: object) -> str:
        await self.dry_run_switchover(target)
        self.primary = next(name for name in self.voters if name != self.primary)
        self.changes.append(f">{self.primary}")
        self.step()
        return "switched over"


@pytest.fixture(autouse=True)
def _use_model(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("plan_node_change", "change_node", "dry_run_switchover", "switch_over", "fetch_unlogged_relations"):
        monkeypatch.setattr(members, name, getattr(Cluster, name))


@pytest.mark.parametrize(
    ("facts", "declared", "expected"),
    [
        ({"is_paused": True}, "abcd", ""),
        ({}, "def", "+e +f -b -c >d -a"),
        ({"down": "c"}, "def", "+e +f -c -b >d -a"),
        ({}, "bcd", ">b -a"),
        ({"has_unlogged_rows": True, "refused": ("switchover",)}, "abc", "-d"),
        ({}, "abc w", "+w -d"),
        ({"down": "e", "startable": "e"}, "abcde", "+e"),
        ({"pending": NodeChange(REMOVE, "d")}, "abce", "-d +e"),
        ({"pending": NodeChange(ADD, "f")}, "abcdef", "+f +e"),
        ({"pending": NodeChange(ADD, "w", is_witness=True)}, "abcd w", "+w"),
        ({"pending": NodeChange(REMOVE, "w"), "voters": "abcdw"}, "abcd w", "+w"),
    ],
)
@in_simulated_time
async def test_members_are_added_first_and_the_primary_leaves_last(
    facts: dict[str, Any], declared: str, expected: str
) -> None:
    cluster = Cluster(**facts)
    await cluster.apply(declared, dry_run=True)
    assert cluster.changes == []
    await cluster.apply(declared)
    assert " ".join(cluster.changes) == expected


@pytest.mark.parametrize(
    ("facts", "declared", "fact", "is_awaited"),
    [
        ({"is_paused": True}, "abc", "holdfast resume", False),
        ({"is_paused": True}, "abcde", "holdfast resume", False),
        ({"pending": NodeChange(NodeOperation.REINIT, "b")}, "abcde", "b is being reinitialized", False),
        ({}, "abcd e", "members.nodes", False),
        ({}, "abcdw", "members.witnesses", False),
        ({"has_unlogged_rows": True}, "bcde", "switch over", False),
        ({"down": "f"}, "abcdef", "named f", True),
        ({"down": "w", "startable": "w"}, "abcde w", "named w", True),
        ({"refused": ("f",)}, "abcdef", "add f", True),
        ({"refused": ("d",)}, "abc", "remove d", True),
        ({"refused": ("switchover",)}, "bc", "switch over", True),
    ],
)
@in_simulated_time
async def test_change_that_would_fail_is_refused_before_the_first(
    facts: dict[str, Any], declared: str, fact: str, is_awaited: bool
) -> None:
    cluster = Cluster(**facts)
    for dry_run in (True, False):
        with pytest.raises(HoldfastError, match=fact) as refusal:
            await cluster.apply(declared, dry_run=dry_run)
        assert asyncio.get_running_loop().time() == pytest.approx(120 * (is_awaited and not dry_run), abs=2)
    assert isinstance(refusal.value, ConfigurationError) == fact.startswith("members.")
    assert (cluster.changes, len(cluster.lines)) == ([], is_awaited)


@pytest.mark.parametrize(("declared", "changes_policy"), [("abce", False), ("abc", True)])
@in_simulated_time
async def test_removal_that_an_earlier_step_can_permit_is_awaited(declared: str, changes_policy: bool) -> None:
    cluster = Cluster(refused=("d",))
    await cluster.apply(declared, dry_run=True, changes_policy=changes_policy)
    asyncio.get_running_loop().call_later(10, setattr, cluster, "refused", ())
    await cluster.apply(declared, changes_policy=changes_policy)
    assert cluster.voters == declared


@pytest.mark.parametrize(("first", "second"), [("cde", "cde"), ("abc w", "abc w"), ("abce w", "abcd")])
@in_simulated_time
async def test_run_that_is_killed_at_any_step_is_completed_or_undone(first: str, second: str) -> None:
    for step in itertools.count():
        cluster = Cluster(steps_left=step)
        with suppress(Killed):
            await cluster.apply(first)
            break
        record = await read_procedure(create_client(cluster.dcs), ProcedureKind.APPLY)
        assert record is not None
        assert cluster.unfinished <= record.data.keys()
        await cluster.apply(second)
        assert (sorted(cluster.voters), cluster.unfinished) == (sorted(second.replace(" ", "")), set())
    assert step >= 8
