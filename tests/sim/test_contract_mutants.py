"""Mutation tests for the contracts: each one fails on a PostgreSQL model with one injected defect."""

from collections.abc import Callable

import pytest

from holdfast.core.model.cluster_state import Member
from holdfast.core.model.errors import PostgresError
from holdfast.core.model.server_view import ServerStatus, Upstream
from holdfast_lab.sim import postgres as model
from holdfast_lab.sim import server as face
from holdfast_lab.sim.invariants import InvariantViolation
from holdfast_lab.sim.postgres import (
    RETRY_MS,
    PendingCommit,
    SimulatedPostgres,
    SimulatedWalReceiver,
    SimulatedWalSender,
)
from holdfast_lab.sim.server import SimulatedServer
from holdfast_lab.sim.standby_names import NO_SYNC_STANDBYS, quorum_to_names
from tests.support.postgres import contracts, replay_contracts
from tests.support.postgres.contracts import CONTRACTS, Contract
from tests.support.postgres.model_environment import ModelEnvironment

SEEDS = 25
Patch = pytest.MonkeyPatch
MUTANTS: list[tuple[Contract, Callable[[Patch], None]]] = []


def breaks(contract: Contract) -> Callable[[Callable[[Patch], None]], Callable[[Patch], None]]:
    """Register a mutant and the contract that must detect it."""

    def register(mutant: Callable[[Patch], None]) -> Callable[[Patch], None]:
        MUTANTS.append((contract, mutant))
        return mutant

    return register


# Commits


@breaks(contracts.commit_waits_for_num_sync_standbys)
def num_sync_is_capped_at_one(patch: Patch) -> None:
    patch.setattr(
        face, "quorum_to_names", lambda quorum: (min(1, quorum_to_names(quorum)[0]), quorum_to_names(quorum)[1])
    )


@breaks(contracts.unlisted_standbys_do_not_release_commit)
def unlisted_standbys_count(patch: Patch) -> None:
    original = SimulatedPostgres.release_waiters

    def release(self: SimulatedPostgres, by: SimulatedWalSender) -> None:
        by.sync_names = by.sync_names[0], frozenset(sender.name for sender in self.walsenders)
        original(self, by)

    patch.setattr(SimulatedPostgres, "release_waiters", release)


@breaks(contracts.cancelled_wait_makes_row_visible)
def cancelled_wait_is_acknowledged(patch: Patch) -> None:
    def cancel(self: SimulatedPostgres, commit: PendingCommit) -> None:
        self.waiting_commits.remove(commit)
        self._acknowledge(commit)

    patch.setattr(SimulatedPostgres, "cancel", cancel)


@breaks(contracts.empty_standby_names_release_waiting_commits)
def empty_standby_names_release_no_waiters(patch: Patch) -> None:
    patch.setattr(
        SimulatedPostgres,
        "_on_checkpointer_reload",
        lambda self, names: setattr(self, "sync_standbys_defined", names[0] > 0),
    )


@breaks(contracts.restart_makes_waiting_commit_visible)
def restart_omits_barrier(patch: Patch) -> None:
    patch.setattr(model, "BARRIER", NO_SYNC_STANDBYS)


@breaks(contracts.fast_shutdown_aborts_commit_wait)
def fast_shutdown_acknowledges_waiters(patch: Patch) -> None:
    def end_sessions(self: SimulatedPostgres) -> None:
        self.sync_names = NO_SYNC_STANDBYS
        self._on_checkpointer_reload(NO_SYNC_STANDBYS)

    patch.setattr(SimulatedPostgres, "terminate_sessions", end_sessions)


@breaks(contracts.delayed_feedback_releases_commit_after_detach)
def disconnect_drops_feedback_in_flight(patch: Patch) -> None:
    original = SimulatedWalReceiver.close

    def close(self: SimulatedWalReceiver, *, silently: bool = False) -> None:
        original(self, silently=silently)
        if self.sender is not None:
            self.sender.close()

    patch.setattr(SimulatedWalReceiver, "close", close)


@breaks(contracts.slot_admits_one_connection)
def slot_admits_many_connections(patch: Patch) -> None:
    patch.setattr(SimulatedPostgres, "is_slot_available", lambda self, host: True)


# Standbys


@breaks(contracts.detached_standby_confirms_no_commit)
def walreceiver_survives_detach(patch: Patch) -> None:
    patch.setattr(SimulatedPostgres, "stop_walreceiver", lambda self: setattr(self, "walreceiver", None))


@breaks(replay_contracts.walreceiver_survives_reload_while_replay_is_paused)
def reload_stops_walreceiver(patch: Patch) -> None:
    patch.setattr(SimulatedPostgres, "is_replaying", False)


@breaks(replay_contracts.standby_does_not_reconnect_while_replay_is_paused)
def walreceiver_reconnects_by_itself(patch: Patch) -> None:
    def connect(self: SimulatedWalReceiver) -> None:
        if self.is_open and self.sender is None:
            self.server.network.send(self.server.host, self.upstream.host, self._on_connect_request)
            self.server.schedule(RETRY_MS, self.connect)

    patch.setattr(SimulatedWalReceiver, "connect", connect)


@breaks(replay_contracts.walreceiver_survives_reload_while_replay_lags)
def received_wal_is_visible_before_replay(patch: Patch) -> None:
    patch.setattr(SimulatedPostgres, "replayed_count", property(lambda self: len(self.directory.wal)))


@breaks(replay_contracts.standby_does_not_reconnect_while_replay_lags)
def standby_reconnects_before_replay_ends(patch: Patch) -> None:
    patch.setattr(SimulatedPostgres, "is_replaying", property(lambda self: self.replay_paused))


@breaks(replay_contracts.standby_is_starting_until_local_wal_is_replayed)
def standby_skips_local_replay(patch: Patch) -> None:
    patch.setattr(SimulatedPostgres, "has_replayed_local_wal", True)


@breaks(contracts.frozen_standby_delays_commit_and_keeps_connection)
def freeze_drops_messages(patch: Patch) -> None:
    def thaw(self: SimulatedPostgres) -> None:
        self.frozen = False
        self._backlog.clear()

    patch.setattr(SimulatedPostgres, "thaw", thaw)


@breaks(contracts.standby_position_survives_restart)
def shutdown_loses_last_record(patch: Patch) -> None:
    _lose_at_end(patch, clean_too=True)


@breaks(contracts.killed_standby_keeps_confirmed_wal)
def kill_loses_last_record(patch: Patch) -> None:
    _lose_at_end(patch, clean_too=False)


def _lose_at_end(patch: Patch, *, clean_too: bool) -> None:
    original = SimulatedPostgres.terminate

    def end(self: SimulatedPostgres, *, power_loss: bool = False, clean: bool = False) -> None:
        if self.directory is not None and (clean_too or not clean):
            self.directory.truncate(len(self.directory.wal) - 1)
        original(self, power_loss=power_loss, clean=clean)

    patch.setattr(SimulatedPostgres, "terminate", end)


@breaks(contracts.fast_shutdown_sends_all_wal_to_standbys)
def fast_shutdown_does_not_wait_for_standbys(patch: Patch) -> None:
    async def stop_fast(self: SimulatedServer, give_up_s: float) -> None:
        self.postgres.insert(0)
        self.postgres.terminate(clean=True)

    patch.setattr(SimulatedServer, "_stop_fast", stop_fast)


# Promotion and rejoin


@breaks(contracts.invalid_operations_are_rejected)
def promotion_skips_checks(patch: Patch) -> None:
    async def promote(self: SimulatedServer, epoch: int) -> None:
        self._require_status(ServerStatus.STANDBY)
        self.postgres.promote(epoch)

    patch.setattr(SimulatedServer, "promote", promote)


@breaks(contracts.promotion_keeps_sessions_and_downstream_standbys)
def promotion_closes_walsenders(patch: Patch) -> None:
    original = SimulatedPostgres._finish_promotion

    def promoted(self: SimulatedPostgres, timeline: int) -> None:
        for sender in list(self.walsenders):
            sender.close()
        original(self, timeline)

    patch.setattr(SimulatedPostgres, "_finish_promotion", promoted)


@breaks(contracts.diverged_standby_needs_rewind)
def rewind_keeps_incarnation(patch: Patch) -> None:
    original = SimulatedServer.rewind

    async def rewind(self: SimulatedServer, *args: object) -> None:
        former = self.read_incarnation()
        await original(self, *args)  # type: ignore[arg-type]
        assert self.postgres.directory is not None
        self.postgres.directory.incarnation = former

    patch.setattr(SimulatedServer, "rewind", rewind)


@breaks(contracts.diverged_standby_needs_rewind)
def diverged_standby_is_refused_immediately(patch: Patch) -> None:
    patch.setattr(SimulatedWalReceiver, "_accept_diverged_standby", lambda *_: None)


@breaks(contracts.rewind_is_skipped_without_divergence)
def rewind_always_runs(patch: Patch) -> None:
    patch.setattr(face, "is_on_history", lambda *_: False)


@breaks(contracts.clone_gets_new_incarnation)
def clone_keeps_old_incarnation(patch: Patch) -> None:
    original = SimulatedServer.clone

    async def clone(self: SimulatedServer, source: Upstream, member: Member, progress: object) -> None:
        former = self.read_incarnation()
        await original(self, source, member, progress)  # type: ignore[arg-type]
        assert self.postgres.directory is not None
        self.postgres.directory.incarnation = former or member.incarnation

    patch.setattr(SimulatedServer, "clone", clone)


def test_every_contract_has_a_mutant() -> None:
    assert {contract for contract, _ in MUTANTS} == set(CONTRACTS)


@pytest.mark.parametrize(("contract", "mutant"), MUTANTS, ids=[mutant.__name__ for _, mutant in MUTANTS])
def test_contract_detects_mutant(
    contract: Contract, mutant: Callable[[Patch], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    mutant(monkeypatch)
    assert any(_is_broken(contract, seed) for seed in range(SEEDS))


def _is_broken(contract: Contract, seed: int) -> bool:
    env = ModelEnvironment(seed)
    try:
        env.run(contract(env))
    except AssertionError, TimeoutError, PostgresError, InvariantViolation, pytest.fail.Exception:
        return True
    finally:
        env.end()
    return False
