"""The steps of an upgrade that set up, verify and remove the logical replication between its two clusters.

All are idempotent, and raise `HoldfastError`.
"""

import secrets
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import Final

from holdfast.api.agent_client import AgentUnavailableError
from holdfast.api.client import ClusterClient
from holdfast.api.cluster_move import list_own_proxies, prepare_move, read_move
from holdfast.api.worker import Worker, start_worker
from holdfast.cluster.cluster_config import change_config, read_config
from holdfast.core.model.errors import HoldfastError
from holdfast.core.model.formatting import format_bytes
from holdfast.core.model.lsn import Lsn
from holdfast.features.cdc.operations import list_slot_names, read_slots
from holdfast.features.cdc.types import SlotStatus
from holdfast.features.upgrade.comparison import compare_tables
from holdfast.features.upgrade.context import Upgrade
from holdfast.features.upgrade.objects import NAME, get_slot_name
from holdfast.features.upgrade.queries import ReplicatedDatabases
from holdfast.features.upgrade.timeouts import CutoverTimeouts
from holdfast.features.upgrade.types import Refusal
from holdfast.postgres.session import DATABASE
from holdfast.system.tasks import gather_all
from holdfast.system.waiting import Wait

_TIMEOUTS: Final = CutoverTimeouts()
_HBA_RULE: Final = f"host all {NAME} all scram-sha-256"
"""The role has a random password, and the addresses of nodes and proxies can change during an upgrade."""
_COMPARISONS: Final = 3
"""TRUNCATE is visible to older snapshots (manual, "Caveats" of MVCC), so a table that differs is compared again."""
_MAX_NAMES: Final = 10


@dataclass(frozen=True, slots=True)
class Link:
    """The primaries of two clusters, in the direction of replication."""

    publisher: ReplicatedDatabases
    subscriber: ReplicatedDatabases


@asynccontextmanager
async def start_primary_worker(cluster: ClusterClient) -> AsyncIterator[Worker]:
    """Wait for a primary, and yield a worker on it."""
    wait = Wait(_TIMEOUTS.primary_wait_ms / 1000)
    while (node := await cluster.find_serving_primary()) is None:
        if not await wait.pause():
            raise AgentUnavailableError(
                f"cluster {cluster.name} has no primary that responds: see its `holdfast status`"
            )
    async with start_worker(cluster, node) as worker:
        yield worker


@asynccontextmanager
async def open_primary(cluster: ClusterClient, databases: Sequence[str]) -> AsyncIterator[ReplicatedDatabases]:
    async with start_primary_worker(cluster) as worker:
        yield await worker.open(ReplicatedDatabases, DATABASE, *databases)


@asynccontextmanager
async def open_link(publisher: ClusterClient, subscriber: ClusterClient, names: Sequence[str]) -> AsyncIterator[Link]:
    async with AsyncExitStack() as stack:
        yield Link(
            *await gather_all(stack.enter_async_context(open_primary(c, names)) for c in (publisher, subscriber))
        )


async def find_refusals(source: ClusterClient, databases: Sequence[str]) -> list[Refusal]:
    """Return the objects and settings with which logical replication would fail or lose data. Changes nothing."""
    async with open_primary(source, databases) as primary:
        return await primary.find_refusals()


async def prepare_source(upgrade: Upgrade) -> None:
    """Refuse DDL and changes of large objects, and publish every table with an open fence."""
    async with open_primary(upgrade.source, upgrade.plan.databases) as source:
        await _prepare(source)


async def _prepare(source: ReplicatedDatabases) -> None:
    if refusals := await source.find_refusals():  # the schema may have changed since the preflight
        raise HoldfastError(
            f"cannot replicate the cluster: {format_names([str(refusal) for refusal in refusals])}. "
            "To change the schema, first run `holdfast upgrade major abort`"
        )
    await source.prepare()


async def create_slots(upgrade: Upgrade) -> None:
    """Create the source's slots. They can deliver every commit that follows this call."""
    async with open_primary(upgrade.source, upgrade.plan.databases) as source:
        upgrade.report("waiting for the transactions in progress to end")
        await source.create_slots()
        await _prepare(source)  # one of these transactions may have created a table
        await source.record_template_versions()


async def fence_copy(upgrade: Upgrade, dsn: str) -> None:
    """Close the fence of the upgraded copy, whose superuser connects with ``dsn``, before it becomes a cluster."""
    async with ReplicatedDatabases.open(dsn, *upgrade.plan.databases) as copy:
        await copy.prepare()
        await copy.record_template_versions()
        await copy.settle(0, is_active=False)


async def subscribe(upgrade: Upgrade, lsn: Lsn) -> None:
    """Replicate the commits from ``lsn`` on to the target, prepare the opposite direction, and wait for both."""
    source = upgrade.source
    target = upgrade.target
    password = secrets.token_hex(32)
    await prepare_move(source, target)
    for cluster in (source, target):
        await _set_hba_rule(cluster, is_present=True)
    async with open_link(source, target, upgrade.plan.databases) as link:
        await link.publisher.set_password(password)
        await link.subscriber.set_password(password)
        await link.subscriber.subscribe(await _list_proxies(source), password, source.settings.tls is not None, lsn)
        await link.subscriber.settle(0, is_active=False)
        start = await link.subscriber.create_slots()
        await link.publisher.subscribe(await _list_proxies(target), password, target.settings.tls is not None, start)
        # The backlog is applied many times faster without commit waits. The comparison that follows detects any loss.
        for is_synchronous in (False, True):
            await link.subscriber.set_synchronous(is_synchronous)
            await catch_up(upgrade, link, source)
    wait = Wait(_TIMEOUTS.slot_copy_wait_ms / 1000)
    for cluster in (source, target):
        upgrade.report(f"waiting for the standbys of {cluster.name} to copy the slots")
        while problems := await list_slots_at_risk(upgrade, cluster):
            if not await wait.pause():
                break
        for problem in problems:
            upgrade.report(f"warning: {problem}, so a failover would stop the replication; see `holdfast status slots`")


async def _list_proxies(cluster: ClusterClient) -> list[tuple[str, str]]:
    addresses = [proxy.stable_write_address.rpartition(":") for proxy in await list_own_proxies(cluster)]
    if not addresses:
        raise HoldfastError(f"cluster {cluster.name} has no proxy through which to replicate: start one")
    return [(host.strip("[]"), port) for host, _, port in addresses]


async def _set_hba_rule(cluster: ClusterClient, *, is_present: bool) -> None:
    base = await read_config(cluster)
    rules = [*([_HBA_RULE] if is_present else []), *(rule for rule in base.config.hba if rule != _HBA_RULE)]
    await change_config(cluster, base, base.config.parameters, rules)


async def read_upgrade_slots(upgrade: Upgrade, cluster: ClusterClient) -> dict[str, SlotStatus | None]:
    """Return the slot of each database, or None if it is missing."""
    slots = {slot.name: slot for slot in (await read_slots(cluster)).slots}
    return {name: slots.get(get_slot_name(name)) for name in upgrade.plan.databases if name != "template1"}


async def list_slots_at_risk(upgrade: Upgrade, cluster: ClusterClient) -> list[str]:
    return [
        f"the slot of database {database} is not ready on {standby} of {cluster.name} ({reason})"
        for database, slot in (await read_upgrade_slots(upgrade, cluster)).items()
        for standby, reason in ({} if slot is None else slot.not_ready_on).items()
    ]


async def require_no_consumer_slots(upgrade: Upgrade, cluster: ClusterClient) -> None:
    """Raise if ``cluster``, which the clients are leaving, has a logical slot that is not the upgrade's own."""
    own = {get_slot_name(database) for database in upgrade.plan.databases}
    if names := [name for name in await list_slot_names(cluster) if name not in own]:
        raise HoldfastError(
            f"logical slots of {cluster.name} do not move to the other cluster ({format_names(names)}), so their "
            "consumers would miss changes. Stop the consumers and drop the slots, or use --lose-slots to lose them"
        )


async def require_no_own_changes(upgrade: Upgrade, cluster: ClusterClient) -> None:
    """Raise if ``cluster`` may have a change that no fence stops, and that was made after the clients left it."""
    try:
        await cluster.discover()
        async with open_primary(cluster, upgrade.plan.databases) as primary:
            databases = await primary.list_changed_large_objects()
            changed = await primary.read_changed_definitions()
            unreplicated = await primary.list_unreplicated_databases()
    except HoldfastError as error:
        raise HoldfastError(
            f"could not check {cluster.name} for changes that were not replicated: {error}. "
            "Start that cluster, or use --lose-changes if it is lost"
        ) from error
    problems = [f"contents of database {name}" for name in unreplicated]
    if databases:
        problems.append(f"large objects in database {format_names(databases)}")
    if changed:
        active = upgrade.target if cluster is upgrade.source else upgrade.source
        async with open_primary(active, upgrade.plan.databases) as primary:
            kept = await primary.read_definitions(is_shared_only=True)
        problems += sorted(name for name, value in changed.items() if kept.get(name) != value)
    if problems:
        raise HoldfastError(
            f"the inactive cluster {cluster.name} has changes that were not replicated: {format_names(problems)}. "
            "Repeat those that you need in the active cluster, and accept the loss of the others with --lose-changes"
        )


async def catch_up(upgrade: Upgrade, link: Link, publisher: ClusterClient, deadline_s: float | None = None) -> float:
    """Wait until the subscriber has all commits up to now, and return how long that took, in milliseconds.

    Raises `HoldfastError` if a slot is lost or stops advancing, or at the `time.monotonic` value ``deadline_s``.
    """
    began_s = time.monotonic()
    markers = await link.publisher.write_markers()
    advanced: dict[str, tuple[Lsn, float]] = {}
    while behind := await link.subscriber.wait_for_markers(markers, _TIMEOUTS.settle_interval_ms):
        slots = await read_upgrade_slots(upgrade, publisher)
        now_s = time.monotonic()
        for database in behind:
            if (slot := slots[database]) is None or slot.state == "invalidated":
                raise HoldfastError(
                    f"cluster {publisher.name} has lost the slot of database {database}, so the other cluster cannot "
                    "catch up: keep this cluster with `holdfast upgrade major abort` or `finish`"
                )
            if database not in advanced or advanced[database][0] != slot.confirmed_lsn:
                advanced[database] = slot.confirmed_lsn, now_s
            lag = f"database {database} is {format_bytes(slot.lag_bytes)} of WAL behind"
            if now_s - advanced[database][1] > _TIMEOUTS.stalled_ms / 1000:
                raise HoldfastError(f"replication has stopped, and {lag}: see the server log of the subscriber")
            if deadline_s is not None and now_s > deadline_s:
                raise HoldfastError(f"the replication lag is too high: {lag}. Try again when there are fewer writes")
            upgrade.report(lag)
    return (time.monotonic() - began_s) * 1000


async def compare_definitions(link: Link, *, is_shared_only: bool = False) -> list[str]:
    """Describe the objects that replication does not cover and that differ between the clusters."""
    first, second = await gather_all(s.read_definitions(is_shared_only) for s in (link.publisher, link.subscriber))
    differences = sorted({name for name, _ in first.items() ^ second.items()})
    tables = [] if is_shared_only else await link.publisher.list_unprepared_tables()
    return [*differences, *(f"table {table}, which is not replicated" for table in tables)]


async def compare_rows(upgrade: Upgrade) -> None:
    """Compare every table in snapshots with the same commits, while writes continue. Raises if they differ."""
    move = await read_move(upgrade.source)
    publisher = upgrade.source
    subscriber = upgrade.target
    if move is not None and move.active != upgrade.source.name:
        publisher, subscriber = subscriber, publisher
    async with open_link(publisher, subscriber, upgrade.plan.databases) as link:
        for database in await read_upgrade_slots(upgrade, publisher):
            differing: dict[str, str] | None = None
            for _ in range(_COMPARISONS):
                await catch_up(upgrade, link, publisher)
                if not (differing := await find_differing_tables(link, database, differing, upgrade.report)):
                    break
            else:
                names = format_names([f"{table} ({how})" for table, how in (differing or {}).items()])
                raise HoldfastError(
                    f"rows of database {database} differ between {publisher.name} and {subscriber.name}: {names}. "
                    "See the subscriber's server log, and start again after `holdfast upgrade major abort`"
                )


async def find_differing_tables(
    link: Link, database: str, only: dict[str, str] | None, report: Callable[[str], None]
) -> dict[str, str]:
    """Describe the difference in each table that has one. The subscriber must have applied all markers."""
    await link.subscriber.stop_at_next_marker(database)
    marker = await link.publisher.take_publisher_snapshot(database)
    if not await link.subscriber.take_subscriber_snapshot(database, marker, _TIMEOUTS.stalled_ms):
        raise HoldfastError(f"could not compare database {database}: the replication lag is too high. Try again")
    tables = None if only is None else list(only)
    sides = {"the active cluster": link.publisher, "the inactive cluster": link.subscriber}
    result = await compare_tables({name: partial(side.scan_tables, database) for name, side in sides.items()}, tables)
    await gather_all(side.release_snapshot(database) for side in sides.values())
    for notice in result.list_notices(database):
        report(notice)
    return result.differences


async def remove_replication(upgrade: Upgrade, active: ClusterClient) -> None:
    """Undo every change to ``active``, after `end_move`. The other cluster stays fenced, and may be unavailable."""
    other = upgrade.target if active is upgrade.source else upgrade.source
    try:
        await other.discover()
        if await other.find_serving_primary() is None:
            raise AgentUnavailableError("it has no primary that responds")
        await _remove(other, keeps_fence=True)
    except HoldfastError as error:
        upgrade.report(f"leaving cluster {other.name} as it is: {error}")
    await _remove(active, keeps_fence=False)


async def _remove(cluster: ClusterClient, *, keeps_fence: bool) -> None:
    async with open_primary(cluster, ()) as primary:
        await primary.remove(keeps_fence)
    await _set_hba_rule(cluster, is_present=False)


def format_names(names: Sequence[str]) -> str:
    rest = f"; and {len(names) - _MAX_NAMES} more" if len(names) > _MAX_NAMES else ""
    return "; ".join(names[:_MAX_NAMES]) + rest
