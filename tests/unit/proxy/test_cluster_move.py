"""The move of clients from the cluster ``main`` to ``next``, whose primary is n3."""

import math
from dataclasses import replace
from pathlib import Path
from typing import Any, cast
from unittest.mock import Mock

import pytest

from holdfast.core.model.cluster_move import ClusterMove, MoveReport
from holdfast.core.model.cluster_state import Member, NodeRecord, NodeState
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.dcs.interface import DcsEntry, DcsSnapshot, KeyDeleted, KeyPut, WatchResync
from holdfast.proxy import cluster_move
from holdfast.proxy.run import Proxy
from holdfast_lab.memory_dcs import MemoryDcs
from tests.support.proxy.simulated_proxy import KEYS, POOLED, SimulatedClient, SimulatedProxy, sim

__all__ = ["sim"]

TARGET_FILE = """
[cluster]
name = "next"
[dcs]
endpoints = ["http://127.0.0.1:2"]
[timeouts]
hold_timeout_ms = 1
[proxy]
write_port = 3
read_port = 4
users_file = "unused"
"""


class Move:
    def __init__(self, sim: SimulatedProxy, path: Path) -> None:
        self.sim = sim
        self.path = path
        self.mover = sim.proxy.mover
        self.mover.connect_dcs = lambda settings: MemoryDcs("next")
        self.configure(upgrade_config_file=path)
        path.write_text(TARGET_FILE)
        for service in self.mover.services:
            sim.start(service())

    def configure(self, **changes: object) -> None:
        settings = self.sim.proxy.settings
        self.sim.proxy.settings = settings.model_copy(update={"proxy": settings.proxy.model_copy(update=changes)})

    def record(self, active: str = "main", source: str = "main", **fields: Any) -> None:
        value = ClusterMove(source, "next" if source == "main" else "main", active, **fields).to_json()
        self.mover.apply_dcs_change(KeyPut(DcsEntry(KEYS.cluster_move, value, 1)))
        self.sim.advance(0)

    def prepare(self) -> Proxy:
        """Start the guest, and let it reach its cluster."""
        self.record()
        guest = cast(Proxy, self.mover.guest)
        guest.routing.open_socket = None
        guest._read_lease.discard_unconfirmed = lambda: None  # type: ignore[method-assign]
        guest._read_lease.deadline.expires_s = math.inf
        self.sim.n3.upstream = None
        member = Member("n3", "00000001")
        state = replace(self.sim.state, cluster="next", committed=replace(self.sim.state.committed, leader=member))
        node = NodeRecord(member, NodeState.PRIMARY, 1, "127.0.0.1", 3, "http://n3")
        keys = DcsKeys("next")
        entries = DcsEntry(keys.cluster_state, state.to_json(), 1), DcsEntry(keys.node("n3"), node.to_json(), 1)
        guest._apply_dcs_change(WatchResync(DcsSnapshot(entries, 1)))
        return guest

    def connect(self, *statements: str, database: str = "app") -> SimulatedClient:
        client = self.sim.connect(database=database)
        self.sim.proxy.clients.add(client.protocol)
        client.ask_each(*statements)
        return client

    def read_reports(self) -> list[tuple[str, bool, bool, int]]:
        """Return the active cluster, whether there is a problem and a target primary, and the pinned sessions."""
        self.sim.advance(1.01)
        entries = self.sim.run(self.sim.proxy.dcs.list(KEYS.move_reports)).entries
        reports = [MoveReport.from_json(entry.value) for entry in entries]
        return [(r.active, bool(r.problem), r.has_target_primary, len(r.pinned_sessions)) for r in reports]


@pytest.fixture
def move(sim: SimulatedProxy, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Move:
    monkeypatch.setattr(Proxy, "_start_tasks", lambda self: None)
    return Move(sim, tmp_path / "next.toml")


def test_guest_exists_and_is_reported_only_while_the_move_needs_it(move: Move) -> None:
    assert move.read_reports() == []
    move.record()
    assert move.read_reports() == [("main", True, False, 0)]
    guest = move.prepare()
    assert (guest.settings.proxy.write_port, guest.settings.timeouts.hold_timeout_ms) == (1, 30_000)
    move.connect("select 1")
    move.connect("create temp table t ()")
    assert move.read_reports() == [("main", False, True, 1)]
    move.path.write_text("[")
    assert (move.read_reports(), move.mover.guest) == ([("main", False, True, 1)], guest)
    move.path.write_text(TARGET_FILE.replace(":2", ":3"))
    assert move.read_reports() == [("main", True, False, 1)]
    assert move.mover.guest not in (None, guest)
    move.record(is_final=True, switch_timeout_ms=1)
    assert move.read_reports() == [("main", True, False, 1)]
    assert not move.mover.guest
    assert not move.sim.proxy.databases.is_switching


@pytest.mark.parametrize("fault", ["no setting", "no file", "encoding", "earlier name", "later name", "no token"])
def test_proxy_that_cannot_follow_refuses_clients_until_its_file_is_correct(move: Move, fault: str) -> None:
    client = move.connect("select 1")
    match fault:
        case "no setting":
            move.configure(upgrade_config_file=None)
        case "no file":
            move.path.unlink()
        case "encoding":
            move.path.write_bytes(b"\xff")
        case "no token":
            move.configure(auth_token_file=Path("token"))
        case _:
            move.path.write_text(TARGET_FILE.replace("next", "a" if fault == "earlier name" else "z"))
    move.record("next")
    assert (client.receive(), move.mover.is_healthy()) == ("57P03 closed", False)
    assert move.read_reports() == [("main", True, False, 0)]
    move.configure(upgrade_config_file=move.path, auth_token_file=None)
    move.path.write_text(TARGET_FILE)
    move.sim.advance(1)
    assert (move.mover.find_refusal(), move.mover.status()["cluster"]) == (None, "next")


@pytest.mark.parametrize(
    ("source", "active", "is_final", "refusals"),
    [
        ("main", "main", True, (False, False)),
        ("main", "next", False, (False, False)),
        ("main", "next", True, (False, True)),
        ("earlier", "earlier", False, (True, False)),
        ("previous", "previous", True, (True, True)),
        ("previous", "main", False, (False, False)),
    ],
)
def test_inactive_cluster_serves_only_replication_and_only_until_the_move_is_final(
    move: Move, source: str, active: str, is_final: bool, refusals: tuple[bool, bool]
) -> None:
    move.record(active, source, is_final=is_final)
    assert tuple(move.mover.find_refusal(is_replication=kind) is not None for kind in (False, True)) == refusals
    assert (len(move.read_reports()), move.mover.guest is not None) == (source == "main", active == "next")


def test_sessions_move_between_transactions_and_stay_when_the_record_is_lost(move: Move) -> None:
    move.prepare()
    held = move.connect("select 1", database=POOLED)
    finishing, endless = move.connect("begin"), move.connect("begin")
    move.record(switch_timeout_ms=1000)
    assert held.ask("select 1", timeout_s=0.1) == "waiting"
    move.record("next")
    assert held.receive() == "n3"
    assert finishing.ask_each("select 1", "commit", "select 1") == "n1 n3"
    move.sim.advance(9.9)
    assert endless.receive() == ""
    move.sim.advance(0.2)
    assert endless.receive().endswith("closed")
    assert (move.sim.n1.open_backends, move.sim.proxy.databases.is_switching) == ([], False)

    move.mover.apply_dcs_change(KeyDeleted(KEYS.cluster_move, 2))
    move.mover.apply_dcs_change(KeyPut(DcsEntry(KEYS.cluster_move, b"{", 3)))
    assert (held.ask("select 1"), move.mover.is_healthy(), move.mover.has_synced()) == ("n3", True, False)
    move.sim.proxy.dcs_synced.set()
    assert move.mover.has_synced()
    record = DcsEntry(KEYS.cluster_move, ClusterMove("main", "next", "main").to_json(), 4)
    move.mover.apply_dcs_change(WatchResync(DcsSnapshot((DcsEntry("a", b"", 1), DcsEntry("z", b"", 1), record), 4)))
    assert held.ask("select 1") == "n1"


def test_report_that_the_previous_process_has_withdrawn_is_written_again(move: Move) -> None:
    move.record()
    (entry,) = move.sim.run(move.sim.proxy.dcs.list(KEYS.move_reports)).entries
    move.sim.run(move.sim.proxy.dcs.delete(entry.key))
    move.mover.apply_dcs_change(KeyDeleted(entry.key, 9))
    assert len(move.read_reports()) == 1
    move.mover.apply_dcs_change(KeyDeleted(KEYS.cluster_move, 10))
    move.sim.advance(0)
    assert move.mover.guest is None


def test_only_a_proxy_with_a_fixed_address_publishes_a_clock(
    sim: SimulatedProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cluster_move, "EtcdDcs", lambda *arguments, owner: Mock(owner=owner))
    settings = sim.proxy.settings
    sidecar = settings.model_copy(update={"proxy": settings.proxy.model_copy(update={"sidecar": "shop"})})
    clients: list[Any] = [cluster_move.connect_dcs(settings), cluster_move.connect_dcs(settings, 2)]
    clients.append(cluster_move.connect_dcs(sidecar))
    assert [client.owner and client.owner.rpartition(":")[2] for client in clients] == ["1", "1#2", None]
