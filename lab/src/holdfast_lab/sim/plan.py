"""Generation of a fault plan from a seed.

Many seeds choose independent random faults. The others follow patterns that are known to break HA systems.
"""

import random
from collections.abc import Callable
from dataclasses import dataclass, replace

from holdfast_lab.sim.faults import Fault

FIRST_FAULT_MS = 1300
FIRST_MEMBERSHIP_SEED = 1_000_000_000
"""Seeds from this one on change the members of the cluster."""
FIRST_ROLLBACK_SEED = 2 * FIRST_MEMBERSHIP_SEED
"""Seeds from this one on instead restore hosts from earlier snapshots of their disks."""
FIRST_REPAIR_SEED = 3 * FIRST_MEMBERSHIP_SEED
"""Seeds from this one on instead give servers defects, which the agents must repair or leave alone."""
FIRST_GROWTH_SEED = 4 * FIRST_MEMBERSHIP_SEED
"""Seeds from this one on instead create a cluster of one node, and add two members."""


@dataclass(frozen=True, slots=True)
class FaultPlan:
    """Cluster size and faults of one run."""

    seed: int
    nodes: int
    faults: tuple[Fault, ...]
    bootstrap: bool = False
    """If true, the run starts with empty disks and an empty DCS."""
    pattern: str = "scripted"
    witnesses: int = 0
    spares: tuple[str, ...] = ()
    """Further nodes (``n4``) and witnesses (``w1``), whose processes run but are not members at first."""

    def without_fault(self, index: int) -> FaultPlan:
        return replace(self, faults=self.faults[:index] + self.faults[index + 1 :])


def generate_plan(seed: int) -> FaultPlan:
    """Return the plan for a seed. It depends on nothing else."""
    if seed >= FIRST_GROWTH_SEED:
        return _generate_growth_plan(seed)
    if seed >= FIRST_REPAIR_SEED:
        return _generate_repair_plan(seed)
    if seed >= FIRST_ROLLBACK_SEED:
        return _generate_rollback_plan(seed)
    if seed >= FIRST_MEMBERSHIP_SEED:
        return _generate_membership_plan(seed)
    # A separate generator, so that adding extra patterns does not change the plans of other seeds.
    extra_rng = random.Random(f"plan apart {seed}")
    if extra_rng.random() < _EXTRA_PATTERN_PROBABILITY:
        return _generate_extra_plan(seed, extra_rng)
    rng = random.Random(f"plan {seed}")
    start_ms = FIRST_FAULT_MS + rng.randrange(600)
    pattern = rng.choices(list(_PATTERNS), list(_PATTERNS.values()))[0]
    nodes = rng.choices((3, 4, 5, 2), (76, 8, 10, 6) if pattern is _random_faults else (50, 15, 30, 5))[0]
    names = [f"n{number}" for number in range(1, nodes + 1)]
    faults = pattern(rng, names, start_ms)
    bootstrap = pattern is _random_faults and rng.random() < 0.05
    return FaultPlan(seed, nodes, tuple(sorted(faults, key=lambda fault: fault.at_ms)), bootstrap, pattern.__name__[1:])


def _generate_extra_plan(seed: int, rng: random.Random) -> FaultPlan:
    start_ms = FIRST_FAULT_MS + rng.randrange(600)
    pattern = rng.choices(list(_EXTRA_PATTERNS), list(_EXTRA_PATTERNS.values()))[0]
    witnesses = int(pattern is _two_nodes_with_witness)
    nodes = 2 if witnesses else rng.choices((3, 4, 5), (60, 20, 20))[0]
    faults = pattern(rng, [f"n{number}" for number in range(1, nodes + 1)], start_ms)
    by_time = tuple(sorted(faults, key=lambda fault: fault.at_ms))
    return FaultPlan(seed, nodes, by_time, pattern=pattern.__name__[1:], witnesses=witnesses)


def _generate_membership_plan(seed: int) -> FaultPlan:
    """Return a plan that adds, removes and reinitializes nodes during faults."""
    rng = random.Random(f"membership {seed}")
    nodes = rng.choice((3, 3, 4, 4, 5))
    members = [f"n{number}" for number in range(1, nodes + 1)]
    spares = (*(f"n{nodes + number}" for number in range(1, rng.randint(1, 2) + 1)), *["w1"] * (rng.random() < 0.3))
    hosts = [name for name in (*members, *spares) if name[0] == "n"]
    durability = rng.choice(("strict", "strict", "degrading", "asynchronous"))
    faults = [Fault(700, "policy", (f"durability={durability}",))]
    at_ms = FIRST_FAULT_MS + rng.randrange(600)
    for _ in range(rng.randint(2, 5)):
        outside = [name for name in (*hosts, *spares) if name not in members]
        operation = rng.choice(
            ("add", "add", "remove", "remove", "reinit") if len(members) > 3 else ("add",) * 3 + ("reinit", "remove")
        )
        node = rng.choice(outside if operation == "add" and outside else members)
        if operation == "add" and outside:
            members.append(node)
        elif operation == "remove" and len(members) > 3:
            members.remove(node)
        faults.append(Fault(at_ms, "node", (operation, node)))
        for _ in range(rng.choice((0, 1, 1, 2))):
            kind = _weighted_choice(rng, rng.choice((_FAULT_WEIGHTS, _NODE_LOSS_WEIGHTS)))
            target = rng.choice(("n1", node if node in hosts else "n1", rng.choice(hosts)))
            offset_ms = rng.choice((-300, 0, 0, 20, 100, 800)) + rng.randrange(30)
            faults.extend(_make_faults(rng, kind, target, hosts, at_ms + offset_ms))
        at_ms += rng.choice((100, 1500, 4000, 7000)) + rng.randrange(500)
    by_time = tuple(sorted(faults, key=lambda fault: fault.at_ms))
    return FaultPlan(seed, nodes, by_time, pattern="membership_changes", spares=spares)


def _generate_growth_plan(seed: int) -> FaultPlan:
    """Return a plan in which a single node gains two members during faults, and then fails."""
    rng = random.Random(f"growth {seed}")
    spares = ("n2", rng.choice(("n3", "n3", "w1")))
    hosts = [name for name in ("n1", *spares) if name[0] == "n"]
    durability = rng.choice(("strict", "strict", "degrading", "asynchronous"))
    faults = [Fault(2500, "policy", (f"durability={durability}",))]
    at_ms = 3000
    for spare in spares * 2:  # a request fails while there is no primary
        faults.append(Fault(at_ms, "node", ("add", spare)))
        if rng.random() < 0.7:
            kind = _weighted_choice(rng, _FAULT_WEIGHTS)
            faults.extend(_make_faults(rng, kind, rng.choice(("n1", *hosts)), hosts, at_ms + _random_gap_ms(rng)))
        at_ms += rng.choice((100, 1500, 4000)) + rng.randrange(500)
    faults.append(Fault(at_ms, rng.choice(("crash-host", "isolate")), ("n1",), 8000))
    by_time = tuple(sorted(faults, key=lambda fault: fault.at_ms))
    return FaultPlan(seed, 1, by_time, bootstrap=True, pattern="growth", spares=spares)


def _generate_rollback_plan(seed: int) -> FaultPlan:
    """Return a plan in which the disk of a primary, candidate or standby goes back in time during other faults."""
    rng = random.Random(f"rollback {seed}")
    names = [f"n{number}" for number in range(1, rng.choices((3, 4, 5, 2), (75, 8, 12, 5))[0] + 1)]
    pattern = rng.choice((_site_power_loss, _lagging_standbys, _cascading_failures, _faulty_switchover, _random_faults))
    faults = pattern(rng, names, FIRST_FAULT_MS + rng.randrange(600))
    # The protocol assumes that one copy of each commit survives, and that the DCS and a disk do not both go back.
    faults = [fault for fault in faults if fault.kind not in ("lose-disk", "lose-data", "restore-dcs")]
    at_ms = rng.choice([fault.at_ms for fault in faults] or [FIRST_FAULT_MS])
    at_ms += rng.choice((0, 0, 50, 150, 2000, 5000)) + rng.randrange(100)
    for node in rng.sample(names, 2 if len(names) > 3 and rng.random() < 0.3 else 1):
        faults.append(Fault(max(1, at_ms - rng.choice((30, 300, 1500, 6000))), "take-snapshot", (node,)))
        args = (node, "data") if rng.random() < 0.3 else (node,)
        faults.append(Fault(at_ms, "restore-snapshot", args, _random_duration_ms(rng)))
    if rng.random() < 0.2:
        faults.append(Fault(700, "policy", (rng.choice(("durability=degrading", "durability=asynchronous")),)))
    by_time = tuple(sorted(faults, key=lambda fault: fault.at_ms))
    return FaultPlan(seed, len(names), by_time, pattern="snapshot_rollback")


def _generate_repair_plan(seed: int) -> FaultPlan:
    """Return a plan with one or two defects, and often a pause or a temporary fault during their repair."""
    rng = random.Random(f"repair {seed}")
    names = [f"n{number}" for number in range(1, rng.choice((3, 3, 3, 4, 5)) + 1)]
    durability = rng.choice(("strict", "strict", "degrading", "asynchronous"))
    faults = [Fault(700, "policy", (f"durability={durability}",))]
    at_ms = FIRST_FAULT_MS + rng.randrange(2000)
    first, second = rng.sample(names, 2)
    if rng.random() < 0.6:
        curable = ("login process", "login files", "commit process", "commit files", "recovery files")
        faults.append(Fault(at_ms, "defect", (first, *rng.choice(curable).split())))
        if rng.random() < 0.4:
            faults.append(Fault(at_ms + rng.choice((0, 3000)), "defect", (second, "login", "process")))
    else:
        local = [(first, name) for name in ("login", "recovery", "connections", "password", "settings")]
        shared = [("all", name) for name in ("login", "commit", "wraparound")]
        faults.append(Fault(at_ms, "defect", (*rng.choice(local + shared), "host"), rng.randrange(15_000, 45_000)))
    for _ in range(rng.choice((0, 1, 1, 2))):
        kind = rng.choice(("kill-postgres", "kill-agent", "crash-host", "isolate", "partition", "slow", "switchover"))
        faults.extend(_make_faults(rng, kind, rng.choice(names), names, at_ms + rng.randrange(3000, 20_000)))
    if seed % 3 == 0:
        faults[1:] = [*_obstruct_repair(rng, first, at_ms), *(f for f in faults[1:] if f.kind != "defect")]
    if rng.random() < 0.2:
        faults.append(Fault(at_ms + rng.randrange(10_000), "policy", ("paused=true",)))
        faults.append(Fault(at_ms + 30_000, "policy", ("paused=false",)))
    by_time = tuple(sorted(faults, key=lambda fault: fault.at_ms))
    return FaultPlan(seed, len(names), by_time, pattern="defects")


def _obstruct_repair(rng: random.Random, node: str, at_ms: int) -> list[Fault]:
    """Return a symptom whose cause lies outside the server, or whose repair fails at one of its steps."""
    failing_steps = [(node, name) for name in ("space", "copy-error", "install-error", "restart")]
    obstacle = rng.choice(
        [*failing_steps, (node, "held"), (node, "slot"), ("all", "senders"), ("all", "few-senders"), (node, "unlogged")]
    )
    duration_ms = rng.randrange(25_000, 50_000)
    symptom = Fault(at_ms, "defect", (node, rng.choice(("login", "database")), "host"), duration_ms)
    if obstacle[1] in ("space", "few-senders", "unlogged") and rng.random() < 0.4:
        symptom = Fault(at_ms, "defect", (node, "maintenance", "files"), duration_ms)
    if obstacle[1] in ("senders", "held", "slot"):
        symptom = Fault(at_ms, "break-stream", (node,))
    elif obstacle[1] not in ("restart", "unlogged") and rng.random() < 0.4:
        symptom = Fault(at_ms, "node", ("reinit", node))
    return [Fault(at_ms - 1, "defect", (*obstacle, "host"), duration_ms), symptom]


def _site_power_loss(rng: random.Random, names: list[str], at_ms: int) -> list[Fault]:
    """Fail all hosts at once while one standby lags."""
    lag = Fault(at_ms, "partition", ("n1", rng.choice(names[1:])), 1000)
    return [lag, *(Fault(at_ms + 900, "crash-host", (name,), _random_duration_ms(rng)) for name in names)]


def _random_duration_ms(rng: random.Random) -> int:
    return rng.choice((100, 400, 1000, 2500, 5000)) + rng.randrange(300)


def _random_gap_ms(rng: random.Random) -> int:
    """Return a gap between faults, often short enough to hit the recovery from the previous one."""
    return int(rng.choice((0, 20, 100, 300, 800, 2000)) + rng.randrange(1, 400))


def _make_faults(rng: random.Random, kind: str, node: str, names: list[str], at_ms: int) -> list[Fault]:
    other = rng.choice([name for name in names if name != node])
    match kind:
        case "kill-postgres" | "lose-data" | "destroy-host":
            return [Fault(at_ms, kind, (node,))]
        case "cut" | "partition":
            return [Fault(at_ms, kind, (node, rng.choice((other, "dcs"))), _random_duration_ms(rng))]
        case "isolate-together":
            return [Fault(at_ms, kind, (node, "p1"), _random_duration_ms(rng))]
        case "dcs-unresponsive" | "dcs-down":
            return [Fault(at_ms, kind, (), _random_duration_ms(rng))]
        case "drop-responses" | "late-writes":
            return [Fault(at_ms, kind, (rng.choice(("0.1", "0.5")),), _random_duration_ms(rng))]
        case "delay":
            return [Fault(at_ms, kind, (rng.choice(("5", "40", "150")),), _random_duration_ms(rng))]
        case "loss":
            return [Fault(at_ms, kind, (rng.choice(("0.05", "0.3")),), _random_duration_ms(rng))]
        case "slow":
            return [Fault(at_ms, kind, (node, rng.choice(("5", "30", "80"))), _random_duration_ms(rng))]
        case "switchover":
            return [Fault(at_ms, kind, rng.choices(((other,), (), ("itself",)), (2, 1, 1))[0])]
        case "restore-dcs":
            return [Fault(max(1, at_ms - rng.randrange(4000)), "back-up-dcs"), Fault(at_ms, kind)]
        case _:
            return [Fault(at_ms, kind, (node,), _random_duration_ms(rng))]


_FAULT_WEIGHTS = {
    "kill-postgres": 14,
    "kill-agent": 8,
    "freeze-postgres": 6,
    "freeze-agent": 5,
    "freeze-host": 7,
    "crash-host": 10,
    "destroy-host": 3,
    "lose-disk": 4,
    "lose-data": 2,
    "cut": 6,
    "partition": 5,
    "isolate": 8,
    "isolate-together": 2,
    "dcs-unresponsive": 3,
    "dcs-down": 3,
    "drop-responses": 4,
    "late-writes": 3,
    "delay": 4,
    "loss": 4,
    "pause-replay": 4,
    "slow": 4,
    "switchover": 5,
    "restore-dcs": 1,
}

_NODE_LOSS_WEIGHTS = {
    "kill-postgres": 6,
    "crash-host": 5,
    "isolate": 4,
    "freeze-host": 3,
    "freeze-postgres": 2,
    "lose-disk": 2,
    "destroy-host": 2,
}


def _weighted_choice(rng: random.Random, weights: dict[str, int]) -> str:
    return rng.choices(list(weights), list(weights.values()))[0]


def _random_faults(rng: random.Random, names: list[str], at_ms: int) -> list[Fault]:
    faults: list[Fault] = []
    for _ in range(rng.choices((1, 2, 3, 4, 5), (10, 30, 30, 20, 10))[0]):
        node = "n1" if rng.random() < 0.45 else rng.choice(names)
        faults.extend(_make_faults(rng, _weighted_choice(rng, _FAULT_WEIGHTS), node, names, at_ms))
        at_ms += _random_gap_ms(rng)
    return faults


def _lagging_standbys(rng: random.Random, names: list[str], at_ms: int) -> list[Fault]:
    """Make some standbys lag, then fail the leader and up-to-date standbys."""
    standbys = names[1:]
    lagging = rng.sample(standbys, rng.randint(1, max(1, len(standbys) - 1)))
    duration_ms = rng.choice((800, 2000, 4500)) + rng.randrange(800)
    faults = [Fault(at_ms, "partition", ("n1", name), duration_ms + rng.randrange(300)) for name in lagging]
    at_ms += rng.randrange(200, 1500)
    faults.extend(_make_faults(rng, _weighted_choice(rng, _NODE_LOSS_WEIGHTS), "n1", names, at_ms))
    ahead = [name for name in standbys if name not in lagging] or standbys
    for _ in range(rng.choice((0, 1, 1, 2))):
        at_ms += rng.choice((0, 10, 60, 300, 1200)) + rng.randrange(200)
        faults.extend(_make_faults(rng, _weighted_choice(rng, _NODE_LOSS_WEIGHTS), rng.choice(ahead), names, at_ms))
    return faults


def _cascading_failures(rng: random.Random, names: list[str], at_ms: int) -> list[Fault]:
    """Fail more nodes during the failover that the first failure caused."""
    faults = _make_faults(rng, _weighted_choice(rng, _NODE_LOSS_WEIGHTS), "n1", names, at_ms)
    for _ in range(rng.randint(1, 4)):
        at_ms += rng.choice((5, 30, 120, 500, 1900)) + rng.randrange(150)
        faults.extend(_make_faults(rng, _weighted_choice(rng, _NODE_LOSS_WEIGHTS), rng.choice(names), names, at_ms))
    return faults


def _membership_churn(rng: random.Random, names: list[str], at_ms: int) -> list[Fault]:
    """Make standbys leave and return so that the quorum changes, and fail a node at about the same time."""
    faults: list[Fault] = []
    standbys = names[1:]
    for _ in range(rng.randint(1, 3)):
        node = rng.choice(standbys)
        downtime_ms = rng.choice((1500, 3300, 4500)) + rng.randrange(900)
        kind = rng.choice(("crash-host", "isolate", "freeze-postgres", "partition", "lose-disk"))
        args = ("n1", node) if kind == "partition" else (node,)
        faults.append(Fault(at_ms, kind, args, downtime_ms))
        if rng.random() < 0.4:
            dcs_fault = rng.choice(("drop-responses", "late-writes"))
            faults.append(Fault(at_ms + rng.randrange(downtime_ms), dcs_fault, ("0.5",), 3000))
        at_ms += rng.choice((50, 600, downtime_ms - 200, downtime_ms + 100, downtime_ms + 700)) + rng.randrange(300)
    lost = rng.choice(("n1", "n1", rng.choice(names)))
    faults.extend(_make_faults(rng, _weighted_choice(rng, _NODE_LOSS_WEIGHTS), lost, names, at_ms))
    return faults


def _faulty_switchover(rng: random.Random, names: list[str], at_ms: int) -> list[Fault]:
    target = rng.choice(names[1:])
    faults = [Fault(at_ms, "switchover", (target,))]
    for _ in range(rng.randint(1, 2)):
        kind = _weighted_choice(rng, _FAULT_WEIGHTS)
        faults.extend(
            _make_faults(rng, kind, rng.choice(("n1", target, rng.choice(names))), names, at_ms + _random_gap_ms(rng))
        )
    return faults


def _sequential_losses(rng: random.Random, names: list[str], at_ms: int) -> list[Fault]:
    """Destroy hosts one by one, usually with time to recover in between."""
    faults: list[Fault] = []
    for name in rng.sample(names, rng.randint(1, max(1, len(names) - 2))):
        faults.append(Fault(at_ms, "destroy-host", (name,)))
        at_ms += rng.choice((200, 5000, 9000)) + rng.randrange(500)
    return faults


def _prolonged_slowness(rng: random.Random, names: list[str], at_ms: int) -> list[Fault]:
    """Slow all standbys so that an election exceeds its initial timeouts, then destroy the leader."""
    factor = rng.choice(("20", "40", "70"))
    faults = [Fault(at_ms, "slow", (name, factor)) for name in names[1:]]
    at_ms += rng.randrange(100, 800)
    faults.append(Fault(at_ms, "destroy-host", ("n1",)))
    return faults


def _only_current_standby_lost(rng: random.Random, names: list[str], at_ms: int) -> list[Fault]:
    """Fail the only up-to-date standby before the lag of the others is detected."""
    ahead, *lagging = rng.sample(names[1:], len(names) - 1)
    faults = [Fault(at_ms, "partition", ("n1", name), 4200 + rng.randrange(700)) for name in lagging]
    at_ms += rng.randrange(100, 700)
    kind = rng.choice(("kill-agent", "kill-agent", "isolate", "lose-disk", "lose-data"))
    faults.append(Fault(at_ms, kind, (ahead,), None if kind == "lose-data" else rng.choice((200, 5000))))
    if kind == "kill-agent":
        faults.append(Fault(at_ms + 5, "kill-postgres", (ahead,)))
    if rng.random() < 0.5:
        loss = _weighted_choice(rng, _NODE_LOSS_WEIGHTS)
        faults.extend(_make_faults(rng, loss, "n1", names, at_ms + rng.choice((500, 3500, 4500))))
    return faults


def _rejoin_during_dcs_outage(rng: random.Random, names: list[str], at_ms: int) -> list[Fault]:
    """Bring back a removed standby while the leader's access to the DCS is impaired."""
    downtime_ms = 3300 + rng.randrange(900)
    returning = rng.choice(names[1:])
    faults = [Fault(at_ms, rng.choice(("crash-host", "isolate")), (returning,), downtime_ms)]
    at_ms += downtime_ms + rng.randrange(50, 700)
    dcs_fault = rng.choice(("partition", "drop-responses", "late-writes"))
    faults.append(Fault(at_ms, dcs_fault, ("n1", "dcs") if dcs_fault == "partition" else ("0.7",), 2500))
    if rng.random() < 0.6:
        kind = _weighted_choice(rng, _NODE_LOSS_WEIGHTS)
        faults.extend(_make_faults(rng, kind, rng.choice(names), names, at_ms + rng.randrange(100, 1500)))
    return faults


def _all_standbys_lost(rng: random.Random, names: list[str], at_ms: int) -> list[Fault]:
    """Fail all standbys, then the leader's PostgreSQL."""
    downtime_ms = 6000 + rng.randrange(2000)
    faults = [Fault(at_ms, rng.choice(("crash-host", "isolate")), (name,), downtime_ms) for name in names[1:]]
    return [*faults, Fault(at_ms + rng.randrange(4300, 5800), "kill-postgres", ("n1",))]


def _leader_resumes(rng: random.Random, names: list[str], at_ms: int) -> list[Fault]:
    """Resume a frozen or isolated leader while it is being replaced."""
    faults = [Fault(at_ms, rng.choice(("freeze-host", "isolate")), ("n1",), rng.randrange(1700, 3200))]
    if rng.random() < 0.5:
        kind = _weighted_choice(rng, _NODE_LOSS_WEIGHTS)
        faults.extend(_make_faults(rng, kind, rng.choice(names[1:]), names, at_ms + rng.randrange(3500)))
    return faults


def _standby_reconnects(rng: random.Random, names: list[str], at_ms: int) -> list[Fault]:
    """Reconnect a standby while its old walsender still exists and the other standbys lag."""
    reconnecting, *lagging = rng.sample(names[1:], len(names) - 1)
    faults = [Fault(at_ms, "partition", ("n1", name), rng.randrange(1500, 4500)) for name in lagging]
    for _ in range(rng.randint(1, 3)):
        at_ms += rng.randrange(50, 900)
        faults.append(Fault(at_ms, "break-stream", (reconnecting,)))
    if rng.random() < 0.5:
        kind = _weighted_choice(rng, _NODE_LOSS_WEIGHTS)
        faults.extend(_make_faults(rng, kind, rng.choice(("n1", reconnecting)), names, at_ms + _random_gap_ms(rng)))
    return faults


def _two_nodes_with_witness(rng: random.Random, names: list[str], at_ms: int) -> list[Fault]:
    """Inject faults into two nodes and their witness, usually with ``durability=degrading``."""
    faults = [Fault(700, "policy", ("durability=degrading",))] if rng.random() < 0.8 else []
    for _ in range(rng.choice((1, 2, 2, 3, 4))):
        if rng.random() < 0.3:
            kind = rng.choice(
                ("kill-agent", "freeze-agent", "crash-host", "isolate", "partition", "cut", "destroy-host")
            )
            args = ("w1", rng.choice((*names, "dcs"))) if kind in ("partition", "cut") else ("w1",)
            faults.append(Fault(at_ms, kind, args, None if kind == "destroy-host" else _random_duration_ms(rng)))
        else:
            kind = _weighted_choice(rng, rng.choice((_FAULT_WEIGHTS, _NODE_LOSS_WEIGHTS)))
            faults.extend(_make_faults(rng, kind, rng.choice(("n1", *names)), [*names, "w1"], at_ms))
        at_ms += rng.choice((0, 100, 800, 2500, 6000)) + rng.randrange(1, 600)
    return faults


def _replay_lag(rng: random.Random, names: list[str], at_ms: int) -> list[Fault]:
    """Slow down replay on standbys, then fail nodes so that they restart with WAL to replay."""
    faults: list[Fault] = []
    for name in rng.sample(names[1:], rng.randint(1, len(names) - 1)):
        duration_ms = rng.choice((2000, 6000, 15_000)) + rng.randrange(1000)
        faults.append(Fault(at_ms, "slow-replay", (name, rng.choice(("60", "250", "900"))), duration_ms))
    at_ms += rng.choice((300, 1500, 4000)) + rng.randrange(500)
    for _ in range(rng.randint(1, 3)):
        node = "n1" if rng.random() < 0.5 else rng.choice(names)
        kinds = rng.choice((_NODE_LOSS_WEIGHTS, _NODE_LOSS_WEIGHTS, _FAULT_WEIGHTS))
        faults.extend(_make_faults(rng, _weighted_choice(rng, kinds), node, names, at_ms))
        at_ms += _random_gap_ms(rng)
    return faults


def _duplicate_requests(rng: random.Random, names: list[str], at_ms: int) -> list[Fault]:
    """Duplicate requests with a delay of up to two seconds during other faults."""
    duplication = Fault(at_ms - rng.randrange(500), "duplicate", (rng.choice(("0.1", "0.5", "1.0")),), 6000)
    return [
        duplication,
        *rng.choice((_random_faults, _cascading_failures, _membership_churn, _faulty_switchover))(rng, names, at_ms),
    ]


def _asynchronous_policy(rng: random.Random, names: list[str], at_ms: int) -> list[Fault]:
    """Switch between asynchronous and synchronous policies, and fail the leader at about the same time."""
    faults = [Fault(700, "policy", ("durability=asynchronous",))]
    for _ in range(rng.choice((0, 1, 1, 2))):
        at_ms += rng.choice((300, 1500, 4000)) + rng.randrange(500)
        faults.append(Fault(at_ms, "policy", ("durability=strict",)))
        at_ms += rng.choice((300, 1500, 4000)) + rng.randrange(500)
        faults.append(Fault(at_ms, "policy", (rng.choice(("durability=asynchronous", "durability=degrading")),)))
    for _ in range(rng.choice((1, 1, 2, 3))):
        at_ms += rng.choice((0, 30, 100, 300, 2000)) + rng.randrange(100)
        weighted = _weighted_choice(rng, _NODE_LOSS_WEIGHTS), _weighted_choice(rng, _FAULT_WEIGHTS)
        kind = rng.choice(("isolate", "isolate", "freeze-host", *weighted))
        faults.extend(_make_faults(rng, kind, rng.choice(("n1", "n1", *names)), names, at_ms))
    return faults


def _dcs_restored_within_epoch(rng: random.Random, names: list[str], at_ms: int) -> list[Fault]:
    """Restore the DCS to a smaller quorum of the same epoch while only a newer member has all writes."""
    absent, *others = rng.sample(names[1:], len(names) - 1)
    downtime_ms = 8000 + rng.randrange(3000)
    faults = [Fault(at_ms, rng.choice(("isolate", "crash-host")), (absent,), downtime_ms)]
    faults.append(Fault(at_ms + downtime_ms - rng.randrange(200, 3000), "back-up-dcs"))
    at_ms += downtime_ms + rng.randrange(2000, 6000)
    faults.extend(Fault(at_ms, "partition", ("n1", name), 3000) for name in others)
    at_ms += rng.randrange(300, 1500)
    if rng.random() < 0.7:
        faults.append(Fault(at_ms, "cut", (absent, "dcs"), 3000))
    lost_ms = at_ms + rng.choice((0, 50, 100, 800))
    faults.extend(
        (Fault(lost_ms, "restore-dcs"), Fault(lost_ms, rng.choice(("kill-postgres", "destroy-host")), ("n1",)))
    )
    return faults


_PATTERNS: dict[Callable[[random.Random, list[str], int], list[Fault]], int] = {
    _random_faults: 38,
    _lagging_standbys: 14,
    _cascading_failures: 12,
    _membership_churn: 12,
    _faulty_switchover: 7,
    _sequential_losses: 3,
    _prolonged_slowness: 1,
    _only_current_standby_lost: 4,
    _rejoin_during_dcs_outage: 3,
    _all_standbys_lost: 1,
    _leader_resumes: 2,
    _standby_reconnects: 2,
}
"""Relative frequency of each pattern."""

_EXTRA_PATTERN_PROBABILITY = 0.15
"""Fraction of seeds that use one of `_EXTRA_PATTERNS`."""

_EXTRA_PATTERNS: dict[Callable[[random.Random, list[str], int], list[Fault]], int] = {
    _two_nodes_with_witness: 40,
    _replay_lag: 30,
    _asynchronous_policy: 25,
    _duplicate_requests: 20,
    _dcs_restored_within_epoch: 10,
}
