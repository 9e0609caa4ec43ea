"""Faults that can be injected into a simulation, and their text format."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from holdfast.ha.health_checks import HealthCondition
from holdfast.ha.restart_order import select_own_node
from holdfast.ha.switchover import select_switchover_target
from holdfast_lab.sim.dcs import DCS_HOST
from holdfast_lab.sim.loop import SimulatedProcess
from holdfast_lab.sim.world import World


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault at a simulated time. `duration_ms` is None if it is instantaneous or permanent."""

    at_ms: int
    kind: str
    args: tuple[str, ...] = ()
    duration_ms: int | None = None

    def __str__(self) -> str:
        suffix = f" for {self.duration_ms}" if self.duration_ms is not None else ""
        return " ".join(("at", str(self.at_ms), self.kind, *self.args)) + suffix

    @classmethod
    def parse(cls, line: str) -> Fault:
        """Parse a line such as ``at 1200 kill-postgres n1 for 500``. Raises `ValueError`."""
        tokens = line.split()
        duration_ms = None
        if len(tokens) > 4 and tokens[-2] == "for":
            duration_ms = int(tokens[-1])
            tokens = tokens[:-2]
        if len(tokens) < 3 or tokens[0] != "at" or tokens[2] not in FAULT_KINDS:
            raise ValueError(f"invalid fault {line!r} (at MS KIND ARGUMENTS [for MS]; kinds: {', '.join(FAULT_KINDS)})")
        return cls(int(tokens[1]), tokens[2], tuple(tokens[3:]), duration_ms)


Undo = Callable[[], None]
FaultInjector = Callable[[World, tuple[str, ...]], Undo | None]


def _kill_postgres(world: World, args: tuple[str, ...]) -> None:
    world.servers[args[0]].terminate()


def _kill_agent(world: World, args: tuple[str, ...]) -> Undo:
    host = world.machines[args[0]]
    host.kill_agent()
    return host.start_agent


def _freeze_postgres(world: World, args: tuple[str, ...]) -> Undo:
    postgres = world.servers[args[0]]
    postgres.freeze()
    return postgres.thaw


def _freeze_agent(world: World, args: tuple[str, ...]) -> Undo:
    process: SimulatedProcess | None = world.machines[args[0]].process
    if process is None:
        return lambda: None
    world.loop.freeze(process)
    return lambda: world.loop.thaw(process)


def _freeze_host(world: World, args: tuple[str, ...]) -> Undo:
    thaw_agent = _freeze_agent(world, args)
    thaw_postgres = _freeze_postgres(world, args)

    def undo() -> None:
        thaw_postgres()
        thaw_agent()

    return undo


def _crash_host(world: World, args: tuple[str, ...]) -> Undo:
    host = world.machines[args[0]]
    host.power_off()
    return host.power_on


def _destroy_host(world: World, args: tuple[str, ...]) -> None:
    host = world.machines[args[0]]
    host.power_off()
    host.destroyed = True


def _lose_disk(world: World, args: tuple[str, ...]) -> Undo:
    host = world.hosts[args[0]]
    host.lose_disk()
    return host.power_on


def _lose_data(world: World, args: tuple[str, ...]) -> None:
    world.hosts[args[0]].lose_data()


def _take_snapshot(world: World, args: tuple[str, ...]) -> None:
    world.hosts[args[0]].take_snapshot()


def _restore_snapshot(world: World, args: tuple[str, ...]) -> Undo:
    """Restart a host from its last snapshot. ``restore-snapshot n1 data`` keeps the agent's state."""
    host = world.hosts[args[0]]
    host.restore_snapshot(with_state="data" not in args)
    return host.power_on


def _cut_links(world: World, pairs: list[tuple[str, str]]) -> Undo:
    for source, target in pairs:
        world.network.cut(source, target)

    def undo() -> None:
        for source, target in pairs:
            world.network.heal(source, target)

    return undo


def _cut(world: World, args: tuple[str, ...]) -> Undo:
    return _cut_links(world, [(args[0], args[1])])


def _partition(world: World, args: tuple[str, ...]) -> Undo:
    return _cut_links(world, [(args[0], args[1]), (args[1], args[0])])


def _isolate(world: World, args: tuple[str, ...]) -> Undo:
    name = args[0]
    others = [other for other in (*world.machines, DCS_HOST, *world.proxy_names) if other != name]
    return _cut_links(world, [pair for other in others for pair in ((name, other), (other, name))])


def _isolate_with_proxy(world: World, args: tuple[str, ...]) -> Undo:
    """Isolate the named hosts from all others, but not from each other."""
    side = args
    others = [other for other in (*world.machines, DCS_HOST, *world.proxy_names) if other not in side]
    return _cut_links(world, [pair for name in side for other in others for pair in ((name, other), (other, name))])


def _dcs_unresponsive(world: World, args: tuple[str, ...]) -> Undo:
    world.dcs.set_available(unresponsive=True)
    return world.dcs.set_available


def _dcs_down(world: World, args: tuple[str, ...]) -> Undo:
    world.dcs.set_available(refuses=True)
    return world.dcs.set_available


def _drop_responses(world: World, args: tuple[str, ...]) -> Undo:
    world.dcs.response_loss_rate = float(args[0])

    def undo() -> None:
        world.dcs.response_loss_rate = 0.0

    return undo


def _delay_writes(world: World, args: tuple[str, ...]) -> Undo:
    world.dcs.late_write_rate = float(args[0])

    def undo() -> None:
        world.dcs.late_write_rate = 0.0

    return undo


def _back_up_dcs(world: World, args: tuple[str, ...]) -> None:
    world.dcs.back_up()


def _restore_dcs(world: World, args: tuple[str, ...]) -> None:
    world.dcs.restore()


def _delay(world: World, args: tuple[str, ...]) -> Undo:
    previous = world.network.delay_ms
    world.network.delay_ms = float(args[0])

    def undo() -> None:
        world.network.delay_ms = previous

    return undo


def _packet_loss(world: World, args: tuple[str, ...]) -> Undo:
    world.network.loss_rate = float(args[0])

    def undo() -> None:
        world.network.loss_rate = 0.0

    return undo


def _duplicate(world: World, args: tuple[str, ...]) -> Undo:
    world.network.duplication_rate = float(args[0])

    def undo() -> None:
        world.network.duplication_rate = 0.0

    return undo


def _break_stream(world: World, args: tuple[str, ...]) -> None:
    receiver = world.servers[args[0]].walreceiver
    if receiver is not None:
        receiver.break_connection()


def _remove_needed_wal(world: World, args: tuple[str, ...]) -> None:
    """Keep a standby from streaming until it has been cloned."""
    directory = world.servers[args[0]].directory
    if directory is not None:
        directory.can_stream = False
        _break_stream(world, args)


def _pause_replay(world: World, args: tuple[str, ...]) -> Undo:
    postgres = world.servers[args[0]]
    postgres.pause_replay()
    return postgres.resume_replay


def _slow_replay(world: World, args: tuple[str, ...]) -> Undo:
    postgres = world.servers[args[0]]
    postgres.slow_replay(float(args[1]))
    return lambda: postgres.slow_replay(0.0)


def _slow_host(world: World, args: tuple[str, ...]) -> Undo:
    postgres = world.servers[args[0]]
    postgres.slowdown_factor = float(args[1])

    def undo() -> None:
        postgres.slowdown_factor = 1.0

    return undo


def _fail_at(world: World, args: tuple[str, ...]) -> Undo:
    """Make a node's postmaster exit at every start or every promotion: ``fail-at n2 start``."""
    postgres = world.servers[args[0]]
    postgres.fails_at = args[1]

    def undo() -> None:
        postgres.fails_at = None

    return undo


def _add_defect(world: World, args: tuple[str, ...]) -> Undo:
    """Make a part of a server's job fail: ``defect n2 login files``. The node can be ``all``.

    The parts are ``login``, ``commit``, ``recovery``, ``wal`` (it is unreadable), ``wraparound``, ``connections`` (the
    limit is reached), ``password`` (of the replication role) and ``settings`` (the postmaster rejects them). A restart
    cures a defect of the ``process``, a clone one of the ``files``, and only the end of the fault one of the ``host``.
    The parts ``database`` and ``maintenance`` are like ``login``, but only for the database ``app`` or ``postgres``.
    The agent needs the latter, so a start with that defect counts as failed.

    A standby does not stream if its ``receiver`` fails, if its replay is ``held`` or its ``slot`` is taken, or if the
    primary has no free ``senders``. A clone does not end with ``copy``. It fails without ``space``, if the primary has
    ``few-senders``, and with ``copy-error`` or ``install-error``. With ``restart``, a rehearsal shows that the next
    start will fail. With ``unlogged``, a failover loses rows. ``sessions`` outlive the logins, from the next agent on.
    """
    node, name, place = args
    servers = list(world.servers.values()) if node == "all" else [world.servers[node]]
    for postgres in servers:
        if place == "host":
            postgres.host_defects.add(name)
        elif place == "process":
            postgres.process_defect = name
        elif postgres.directory is not None:
            postgres.directory.defect = name
        if name in ("recovery", "settings", "wal"):
            postgres.terminate()
        elif name in ("password", "receiver", "held", "slot"):
            _break_stream(world, (postgres.host,))

    def undo() -> None:
        for postgres in servers:
            postgres.host_defects.discard(name)

    return undo


def _fill_disk(world: World, args: tuple[str, ...]) -> Undo:
    """Raise the alarm in the running agent. The simulator runs no health checks that would."""
    host = world.hosts[args[0]]

    def set_alarm(*conditions: HealthCondition) -> None:
        if host.agent is not None:
            host.agent.findings.replace("agent health", [condition.describe() for condition in conditions])

    def undo() -> None:
        host.postgres.host_defects.discard("disk")
        set_alarm()

    host.postgres.host_defects.add("disk")
    set_alarm(HealthCondition.DISK_FULL)
    return undo


def _switchover(world: World, args: tuple[str, ...]) -> None:
    """Request a switchover to a node or to any. With the target ``itself``, the primary restarts in place."""
    cluster_state = world.dcs.read_cluster_state()
    leader = cluster_state.leader if cluster_state is not None else None
    host = world.hosts[leader.node] if leader is not None else None
    if host is not None and host.agent is not None and host.process is not None:
        select = select_own_node if args == ("itself",) else select_switchover_target
        world.loop.spawn(host.process, host.agent.control.switchover(args[0] if args else None, select))


def _change_node(world: World, args: tuple[str, ...]) -> None:
    """Send a request to the primary's agent, which may refuse it: ``node add n4``."""
    cluster_state = world.dcs.read_cluster_state()
    host = world.hosts[cluster_state.committed.leader.node] if cluster_state is not None else None
    if host is not None and host.agent is not None and host.process is not None:
        world.loop.spawn(host.process, host.agent.control.change_node({"operation": args[0], "node": args[1]}))


def _set_policy(world: World, args: tuple[str, ...]) -> None:
    """Change the policy through the first running agent: ``policy durability=asynchronous``."""
    _change_policy(world, dict(arg.split("=", 1) for arg in args))


def _change_policy(world: World, changes: dict[str, Any]) -> None:
    for host in world.hosts.values():
        if host.agent is not None and host.process is not None:
            world.loop.spawn(host.process, host.agent.control.set_policy(changes))
            return


def _set_zones(world: World, args: tuple[str, ...]) -> None:
    """Assign zones through the first running agent: ``zones n1=a n2=a n3=b``."""
    world.checks.zones = zones = dict(arg.split("=", 1) for arg in args)
    _change_policy(world, {"nodes": {node: {"zone": zone} for node, zone in zones.items()}})


def _set_timeouts(world: World, args: tuple[str, ...]) -> None:
    """Change a node's timeouts, effective when its agent restarts: ``timeouts n1 leader_lease_ms=9000``."""
    host = world.hosts[args[0]]
    changes = dict(arg.split("=", 1) for arg in args[1:])
    timeouts = type(host.settings.timeouts).model_validate({**host.settings.timeouts.model_dump(), **changes})
    host.settings = host.settings.model_copy(update={"timeouts": timeouts})


FAULT_KINDS: dict[str, FaultInjector] = {
    "kill-postgres": _kill_postgres,
    "kill-agent": _kill_agent,
    "freeze-postgres": _freeze_postgres,
    "freeze-agent": _freeze_agent,
    "freeze-host": _freeze_host,
    "crash-host": _crash_host,
    "destroy-host": _destroy_host,
    "lose-disk": _lose_disk,
    "lose-data": _lose_data,
    "take-snapshot": _take_snapshot,
    "restore-snapshot": _restore_snapshot,
    "cut": _cut,
    "partition": _partition,
    "isolate": _isolate,
    "isolate-together": _isolate_with_proxy,
    "dcs-unresponsive": _dcs_unresponsive,
    "dcs-down": _dcs_down,
    "drop-responses": _drop_responses,
    "late-writes": _delay_writes,
    "back-up-dcs": _back_up_dcs,
    "restore-dcs": _restore_dcs,
    "delay": _delay,
    "loss": _packet_loss,
    "duplicate": _duplicate,
    "break-stream": _break_stream,
    "remove-needed-wal": _remove_needed_wal,
    "pause-replay": _pause_replay,
    "defect": _add_defect,
    "fill-disk": _fill_disk,
    "fail-at": _fail_at,
    "slow": _slow_host,
    "slow-replay": _slow_replay,
    "switchover": _switchover,
    "node": _change_node,
    "policy": _set_policy,
    "zones": _set_zones,
    "timeouts": _set_timeouts,
}
"""Injectors by the name used in scenario files."""
