"""The scenarios of the region drills. Each starts under load, with ``home`` as the primary region."""

import asyncio
import math
import shlex
import signal
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from holdfast.core.model.region import REGION_APPLICATION_NAME
from holdfast_lab.drill.checks.history_checker import longest_gap_ms
from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.hosts.probes import fetch
from holdfast_lab.drill.region.checks import check_not_rebuilt
from holdfast_lab.drill.region.context import RegionContext, run_region_drill
from holdfast_lab.drill.standalone import DrillDefinition
from holdfast_lab.timeouts import DrillTimeouts

_PARTITION_S: Final = 65
"""Longer than PostgreSQL's default replication timeouts and the proxy's longest hold."""
_MAX_GAP_MS: Final = 15_000
"""Longest time without a write or a read in which a partitioned region still counts as serving."""
_DELIVERY_S: Final = 0.5
"""Time in which a commit would reach the other region unless the proxy held it."""
_PROMOTE: Final = ("promote", "--skip-archive")
"""The regions of these drills have no backup repository."""


async def _switch_there_and_back(context: RegionContext) -> None:
    home = context.home
    remote = context.remote
    expectation = context.expectation
    expectation.allow_errors = False
    expectation.never_rebuilt.append(home.name)
    expectation.writable[remote.name] = (context.load.now_ms(), math.inf)
    for name, source, target in (("stall_there_ms", home, remote), ("stall_back_ms", remote, home)):
        began_ms = context.load.now_ms()
        await context.run_command(source, "switchover")
        await context.wait_for_writes(target, began_ms)
        await context.wait_until_replicated(target, source)
        context.record(name, context.measure_stall_ms(began_ms))
        await context.report_events(began_ms)
    await context.evaluate(home, remote)


async def _lose_region(context: RegionContext) -> None:
    home = context.home
    remote = context.remote
    load = context.load
    context.expectation.may_lose = home.name, await context.wait_until_replicated(home, remote)
    context.report(f"all hosts of region {home.name} lose power")
    context.link.set_connected(False)  # the WAL in transit is lost with the region's router
    await asyncio.gather(*(asyncio.to_thread(home.hosts[name].power_off) for name in home.hosts))
    context.expectation.writable[home.name] = (0, load.now_ms())
    await context.add_writers(remote)
    marker = remote.bed.root / "fenced"
    await _promote(context, "--fencing-command", f"touch {shlex.quote(str(marker))}")
    if not marker.exists():
        raise FaultInjectionError("the region was promoted without running the fencing command")
    fenced_ms = marker.stat().st_mtime * 1000
    context.expectation.writable[remote.name] = (fenced_ms, math.inf)
    context.record("promotion_ms", await context.wait_for_writes(remote, fenced_ms) - fenced_ms)
    await context.report_events(fenced_ms)
    context.report(f"the hosts of region {home.name} boot, and clients try to write on each of them")
    context.link.set_connected(True)
    for name in home.hosts:
        await asyncio.to_thread(home.hosts[name].power_on)
    await context.add_writers(home)
    await _rejoin_when_fenced(context)


async def _partition_regions(context: RegionContext) -> None:
    home = context.home
    remote = context.remote
    load = context.load
    await context.add_writers(remote)
    before = await context.read_state(remote)
    cut_ms = load.now_ms()
    context.report(f"the link between the regions is cut for {_PARTITION_S} s")
    context.link.set_connected(False)
    await asyncio.sleep(_PARTITION_S / 2)
    refusal = await context.try_command(remote, *_PROMOTE)
    is_refused = refusal.returncode != 0 and "fenc" in refusal.stderr + refusal.stdout
    context.expect(is_refused, f"a promotion without fencing was not refused for that reason: {refusal.stderr}")
    await asyncio.sleep(_PARTITION_S - (load.now_ms() - cut_ms) / 1000)
    for name, times_ms in (("write", load.history.acknowledged_at_ms()), ("read", load.history.read_end_ms)):
        gap_ms, _ = longest_gap_ms(times_ms, cut_ms, load.now_ms())
        context.record(f"longest_{name}_gap_ms", gap_ms)
        context.expect(gap_ms <= _MAX_GAP_MS, f"no {name} succeeded for {gap_ms:.0f} ms of the partition")
    after = await context.read_state(remote)
    healed_ms = load.now_ms()
    context.expect(after.relay and after.region == before.region, "the partition changed the standby region's role")
    context.link.set_connected(True)
    await context.wait_until_replicated(home, remote)
    context.record("catch_up_ms", load.now_ms() - healed_ms)
    # While the standbys lag, the proxies read from the other region's primary, whose last commits will be lost.
    await context.wait_for_local_reads(remote)
    context.record("local_reads_ms", load.now_ms() - healed_ms)
    context.expectation.may_lose = home.name, await context.wait_until_replicated(home, remote)
    await _force_promotion(context)


async def _force_promotion(context: RegionContext) -> None:
    """Promote the standby region during a partition in which the other region also changes its primary."""
    home = context.home
    remote = context.remote
    load = context.load
    context.report("the link between the regions is cut again")
    context.link.set_connected(False)
    context.expectation.is_forced = True
    context.expectation.writable[remote.name] = (cut_ms := load.now_ms(), math.inf)
    await _promote(context, "--force")
    await context.wait_for_writes(remote, cut_ms)
    await _fail_over(context, "SIGKILL of", home.kill_postgres)
    await context.wait_for(f"region {home.name} to be healthy", lambda: home.wait_until_healthy(0))
    await context.add_writers(home)
    context.report("the link is repaired")
    context.link.set_connected(True)
    healed_ms = load.now_ms()
    await _rejoin_when_fenced(context)
    context.record("self_fencing_ms", max([healed_ms, *context.list_acknowledgments(home, healed_ms)]) - healed_ms)


async def _promote(context: RegionContext, *options: str) -> None:
    began_ms = context.load.now_ms()
    stated_ms = (await context.run_command(context.remote, *_PROMOTE, *options)).get("rpo_ms")
    context.stated_rpo = began_ms, stated_ms
    if stated_ms is not None:
        context.record("stated_rpo_ms", stated_ms)


async def _rejoin_when_fenced(context: RegionContext) -> None:
    """Check that the former primary region fences itself and keeps its data until the operator lets it rejoin."""
    home = context.home
    writable = context.expectation.writable
    returned_ms = context.load.now_ms()

    async def is_fenced() -> bool:
        region = (await context.read_state(home)).region
        return region is not None and region.is_fenced and not any(map(home.postmaster, home.nodes))

    await context.wait_for(f"region {home.name} to fence itself", is_fenced)
    writable[home.name] = (0, min(writable[home.name][1], context.load.now_ms()))
    await asyncio.sleep(DrillTimeouts().settle_ms / 1000)
    context.expect(await is_fenced(), f"region {home.name} did not stay fenced")
    context.result.problems += check_not_rebuilt(home.name, await home.events(), returned_ms)
    began_ms = context.load.now_ms()
    await context.run_command(home, "rejoin")
    await context.wait_until_replicated(context.remote, home)
    context.record("rejoin_ms", context.load.now_ms() - began_ms)
    await context.evaluate(context.remote, home)


async def _fail_over(context: RegionContext, description: str, inject: Callable[[str], Awaitable[object]]) -> str:
    """Apply a fault to the primary of ``home``, wait for writes to resume, and return the former primary."""
    before = await context.read_state(context.home)
    context.report(f"{description} {before.committed.leader.node}, the primary")
    await inject(before.committed.leader.node)

    async def has_successor() -> bool:
        return (await context.read_state(context.home)).committed.epoch > before.epoch

    await context.wait_for("a new primary", has_successor)
    await context.wait_for_writes(context.home, context.load.now_ms())
    return before.committed.leader.node


async def _discard_commit(context: RegionContext, primary: str) -> None:
    """Let the primary send a commit towards the other region that none of its own standbys receives, and kill it."""
    dsn = await context.home.direct_dsn(primary)
    is_relay = f"application_name = '{REGION_APPLICATION_NAME}'"
    for (pid,) in await fetch(dsn, f"SELECT pid FROM pg_stat_replication WHERE NOT {is_relay}"):
        if (walsender := context.home.hosts[primary].find_process(pid)) is not None:
            walsender.send_signal(signal.SIGSTOP)
    await fetch(
        await context.home.reader_dsn(primary), "SET synchronous_commit = local; INSERT INTO discarded VALUES (1)"
    )
    ((lsn,),) = await fetch(dsn, "SELECT pg_current_wal_flush_lsn()::text")
    sent = f"SELECT pid FROM pg_stat_replication WHERE {is_relay} AND sent_lsn >= '{lsn}'"
    await context.wait_for("the primary to send the commit", lambda: fetch(dsn, sent))
    await asyncio.sleep(_DELIVERY_S)
    await context.home.kill_postgres(primary)


async def _lose_relay(context: RegionContext) -> None:
    home = context.home
    remote = context.remote
    epochs = [(await context.read_state(cluster)).epoch for cluster in (home, remote)]
    relay = (await context.read_state(remote)).committed.leader.node
    began_ms = context.load.now_ms()
    context.report(f"power loss of {relay}, the relay")
    await asyncio.to_thread(remote.hosts[relay].power_off)
    await fetch(home.write_dsn, "CREATE TABLE after_relay_loss ()")
    for node in (node for node in remote.nodes if node != relay):
        exists = partial(fetch, await remote.reader_dsn(node), "SELECT count(*) FROM after_relay_loss")
        await context.wait_for(f"{node} to receive WAL without {relay}", exists)
    context.record("relay_replacement_ms", context.load.now_ms() - began_ms)
    await asyncio.to_thread(remote.hosts[relay].power_on)
    await context.wait_until_replicated(home, remote)
    after = [(await context.read_state(cluster)).epoch for cluster in (home, remote)]
    context.expect(after == epochs, f"the loss of the relay changed the epochs from {epochs} to {after}")


async def _follow_failovers(context: RegionContext) -> None:
    home = context.home
    remote = context.remote
    await fetch(home.write_dsn, "CREATE TABLE discarded (id int)")
    crash = "SIGKILL of", home.kill_postgres
    discard = "an unreplicated commit, then SIGKILL of", partial(_discard_commit, context)
    power_loss = "power loss of", lambda node: asyncio.to_thread(home.hosts[node].power_off)
    faults: list[tuple[str, Callable[[str], Awaitable[object]]]] = [crash, discard, power_loss, discard, crash]
    for number, fault in enumerate(faults, 1):
        former = await _fail_over(context, *fault)
        if fault is power_loss:
            await asyncio.to_thread(home.hosts[former].power_on)
        await context.wait_until_replicated(home, remote)
        context.report(f"region {remote.name} has followed failover {number}")
        if number == 2:  # a new relay follows the remaining failovers
            await _lose_relay(context)
    await context.evaluate(home, remote)
    for cluster in (home, remote):
        rows = await fetch(cluster.read_dsn, "TABLE discarded")
        context.expect(not rows, f"region {cluster.name} has {len(rows)} commits that no standby had confirmed")


def _define(
    name: str,
    title: str,
    fault: str,
    proves: str,
    run: Callable[[RegionContext], Awaitable[None]],
    ledger_clients: int = 0,
) -> tuple[str, DrillDefinition]:
    execute = partial(run_region_drill, name, run, ledger_clients=ledger_clients)
    return name, DrillDefinition(name, title, fault, proves, execute, scenarios=("A20",), needs_hosts=True)


REGION_DRILLS: Final = dict(
    (
        _define(
            "region-switchover",
            "The primary role moves to the other region and back",
            "holdfast region switchover, twice",
            "No write is lost, no client receives an error or is disconnected, and no node is rewound.",
            _switch_there_and_back,
        ),
        _define(
            "region-loss",
            "The primary region loses power and later returns",
            "power loss of all hosts of the primary region; promotion with a fencing command; boot; rejoin",
            "The stated RPO covers the loss, the returning region acknowledges no write, and every lost transaction "
            "is listed and salvaged.",
            _lose_region,
            ledger_clients=8,
        ),
        _define(
            "region-partition",
            "The link between the regions fails",
            f"a partition of {_PARTITION_S} s; another with a forced promotion and a failover in the old region",
            "One region is writable and the other serves reads. A promotion without fencing is refused. After a forced "
            "one, the old region fences itself, and its writes are listed and salvaged.",
            _partition_regions,
        ),
        _define(
            "region-local-failover",
            "The standby region follows five failovers in the primary region",
            "SIGKILL of the primary, with and without unreplicated commits; power loss of the primary and of the relay",
            "The standby region receives no discarded commit and is never rewound, and a new relay uses no epoch.",
            _follow_failovers,
        ),
    )
)
