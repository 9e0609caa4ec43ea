"""The conditions under which a symptom is only reported (docs/internals/repairs.md, "Guards")."""

from dataclasses import replace
from typing import Any

import pytest

from holdfast.core.config.policy import Policy, PromotionMode
from holdfast.core.model.cluster_state import EpochPhase
from holdfast.core.model.node_health import HeartbeatStats
from holdfast.core.model.node_report import ReplicaReport
from holdfast.core.model.repair import RepairReport, Symptom
from holdfast.core.model.server_view import ServerStatus
from holdfast.ha.observation import Observation
from holdfast.ha.repair_ladder import GUARDS, STALLS, RepairBlocker, RepairCase, RepairEvidence, RepairStep, is_refusal
from tests.support.ha.builders import (
    N1,
    N2,
    N3,
    NOW_MS,
    PAUSED,
    STOPPED,
    TIMEOUTS,
    any_of,
    at,
    make_state,
    observation,
    peer,
    primary,
    standby,
    streaming,
    unpromotable,
)
from tests.support.ha.tables import cases

RESTART, REPLACE, CLONE = RepairStep
SOUND = RepairReport(working_databases=("app",))
LOGIN_FAILS = RepairEvidence(login_errors={"app": "error"}, is_failover_lossless=True)
DAMAGED = HeartbeatStats(error="invalid page", sqlstate="XX001")
REGION = make_state(1, EpochPhase.STANDBY)
ONLY_N2 = make_state().with_quorum(any_of(1, N2))
LIMIT_MS = TIMEOUTS.rejoin_timeout_ms


def build_case(o: Observation, symptom: Symptom, step: RepairStep, changes: dict[str, Any]) -> RepairCase:
    """Apply each change to the observation, the evidence or the case, whichever has such a field."""
    o = replace(o, **{name: changes.pop(name) for name in list(changes) if hasattr(o, name)})
    evidence = replace(LOGIN_FAILS, **{name: changes.pop(name) for name in list(changes) if hasattr(LOGIN_FAILS, name)})
    assert o.cluster_state is not None
    return replace(RepairCase(o, o.cluster_state, evidence, symptom, step, False, False, True, False, False), **changes)


def on_standby(
    symptom: str, step: RepairStep, n1: RepairReport = SOUND, n3: RepairReport | None = SOUND, **changes: Any
) -> RepairCase:
    replicas = (ReplicaReport(N3, "streaming", None),)
    peers = {"n1": peer(N1, status=ServerStatus.PRIMARY, replicas=replicas, repair=n1), "n3": peer(N3, repair=n3)}
    return build_case(observation(peers=peers), Symptom(symptom), step, changes)


def on_primary(symptom: str, n2: RepairReport = SOUND, n3: RepairReport = SOUND, **changes: Any) -> RepairCase:
    server = primary(1, 100, replicas=(streaming(N2, 100), streaming(N3, 100)))
    o = observation(N1, server=server, peers={"n2": peer(N2, repair=n2), "n3": peer(N3, repair=n3)})
    return build_case(o, Symptom(symptom), REPLACE, {"heartbeat": DAMAGED, **changes})


UNTESTED = RepairReport()
STALLED = RepairReport(symptom="stall")
FAILING = RepairReport(symptom="login", is_damaged=True)
CATCHING_UP = primary(1, 100, replicas=(replace(streaming(N2, 100), state="catchup"), streaming(N3, 100)))
NO_CLIENTS: dict[str, Any] = {"is_failover_lossless": False, "accepts_other_logins": False, "has_clients": False}
APPROVAL = Policy(promotion=PromotionMode.APPROVED)
DISCONNECTED = standby(1, 100)
IN_REGION: dict[str, Any] = {"cluster_state": REGION, "is_source_proven": False}
RELAY = {"n1": peer(N1, goal_state="relay")}


def unread(for_ms: int, **changes: Any) -> RepairCase:
    return on_standby("start", CLONE, server=STOPPED, stopped_ms=NOW_MS - for_ms, **changes)


@cases(
    "case, blocker",
    {
        "login works on one peer": (on_standby("login", RESTART, n3=UNTESTED), None),
        "login works on no peer": (on_standby("login", RESTART, UNTESTED, UNTESTED), "SHARED"),
        "another login works": (on_standby("login", RESTART, login_errors={"other": "error"}), "SHARED"),
        "stopped for the step": (on_standby("login", RESTART, UNTESTED, UNTESTED, has_begun=True), None),
        "stall of one standby": (on_standby("stall", RESTART), None),
        "stall of all standbys": (on_standby("stall", RESTART, n3=STALLED), "SHARED"),
        "stall of the only standby": (on_standby("stall", RESTART, n3=None), None),
        "login works on a successor": (on_primary("login", n3=UNTESTED), None),
        "that standby does not stream": (on_primary("login", n3=UNTESTED, server=CATCHING_UP), "SHARED"),
        "it is not promotable": (on_primary("login", n3=UNTESTED, policy=unpromotable("n2")), "SHARED"),
        "commit fails on damage": (on_primary("commit", n3=FAILING), None),
        "every standby fails too": (on_primary("commit", FAILING, FAILING), "SHARED"),
        "wraparound": (on_primary("commit", heartbeat=HeartbeatStats(error="error", sqlstate="54000")), "SHARED"),
        "commit failed before the failover": (on_standby("commit", RESTART), None),
        "paused": (on_standby("stream", RESTART, policy=PAUSED), "PAUSED"),
        "full disk": (on_standby("stream", RESTART, finding_codes=frozenset({"disk_full"})), "HOST"),
        "would not start": (on_standby("stream", RESTART, could_start=False), "HOST"),
        "does not start anyway": (on_standby("start", CLONE, could_start=False), None),
        "failed trial": (on_standby("login", RESTART, is_source_proven=False), "NO_SOURCE"),
        "trial fails during the copy": (on_standby("stream", CLONE, is_source_proven=False, has_begun=True), None),
        "primary needs no source": (on_primary("login", is_source_proven=False), None),
        "restart beside a damaged primary": (on_standby("stream", RESTART, FAILING), None),
        "copy of a damaged primary": (on_standby("stream", CLONE, FAILING), "NO_SOURCE"),
        "restart in a region": (on_standby("login", RESTART, **IN_REGION), None),
        "no stream in a region": (on_standby("stream", RESTART, **IN_REGION), "NO_SOURCE"),
        "clone beside a relay": (on_standby("start", CLONE, peers=RELAY, **IN_REGION), None),
        "clone without a relay": (on_standby("start", CLONE, **IN_REGION), "NO_SOURCE"),
        "confirms commits alone": (on_standby("login", RESTART, cluster_state=ONLY_N2), "QUORUM"),
        "does not stream": (on_standby("login", RESTART, cluster_state=ONLY_N2, server=DISCONNECTED), None),
        "streams for moments": (on_standby("stream", RESTART, cluster_state=ONLY_N2), None),
        "receives nothing": (
            on_standby("stall", RESTART, cluster_state=ONLY_N2, finding_codes=frozenset(STALLS[:1])),
            None,
        ),
        "has the only other copy": (on_standby("stream", CLONE, cluster_state=ONLY_N2), "QUORUM"),
        "failover loses data": (on_primary("login", is_failover_lossless=False), "NO_FAILOVER"),
        "unlogged tables": (on_primary("login", finding_codes=frozenset({"unlogged_tables"})), "NO_FAILOVER"),
        "already stopping": (on_primary("login", is_failover_lossless=False, has_begun=True), None),
        "standby needs no failover": (on_standby("login", RESTART, is_failover_lossless=False), None),
        "serves nobody": (on_primary("login", **NO_CLIENTS), None),
        "serves sessions": (on_primary("login", is_failover_lossless=False, accepts_other_logins=False), "NO_FAILOVER"),
        "serves logins": (on_primary("login", is_failover_lossless=False, has_clients=False), "NO_FAILOVER"),
        "only its heartbeat fails": (on_primary("commit", **NO_CLIENTS), "NO_FAILOVER"),
        "only the agent's database": (on_primary("login", fails_only_for_agent=True), "NO_FAILOVER"),
        "some databases, approval": (on_primary("login", policy=APPROVAL), "NO_FAILOVER"),
        "all databases, approval": (on_primary("login", policy=APPROVAL, accepts_other_logins=False), None),
        "commits, approval": (on_primary("commit", policy=APPROVAL), None),
        "election needs this node": (on_primary("login", peers={"n2": peer(N2, repair=SOUND)}), "NO_FAILOVER"),
        "WAL is being read": (unread(LIMIT_MS - 1), None),
        "WAL is unreadable": (unread(LIMIT_MS), "ONLY_COPY"),
        "WAL was read": (unread(LIMIT_MS, stopped_end_of_wal=at(1, 100)), None),
        "clone has failed": (on_standby("stream", CLONE, has_clone_failed=True), "CLONE_FAILED"),
        "step was taken": (on_standby("stream", CLONE, is_step_spent=True), "EXHAUSTED"),
        "predecessor could not commit": (on_primary("commit", RepairReport(was_replaced=True)), "EXHAUSTED"),
        "another symptom than the predecessor": (on_primary("login", RepairReport(was_replaced=True)), None),
        "former primary is restarted": (on_standby("commit", RESTART, n3=RepairReport(was_replaced=True)), None),
    },
)
def test_exactly_the_guard_that_applies_holds(case: RepairCase, blocker: str | None) -> None:
    assert [name for name, holds in GUARDS.items() if holds(case)] == ([RepairBlocker[blocker]] if blocker else [])


def test_unreadable_wal_from_the_present_primary_may_be_discarded() -> None:
    case = replace(unread(LIMIT_MS), has_followed_leader=True)
    assert not any(holds(case) for holds in GUARDS.values())


@pytest.mark.parametrize(
    ("sqlstate", "expected"), [("58P01", False), ("XX000", False), ("3D000", False), ("53300", True), ("F0000", True)]
)
def test_only_errors_about_damage_or_files_are_evidence(sqlstate: str, expected: bool) -> None:
    assert is_refusal(sqlstate) is expected
