"""The cutover and the rollback of an upgrade, which are one operation in opposite directions, and its status."""

import asyncio
import contextlib
import time
from dataclasses import dataclass
from typing import Final, Literal

from holdfast.api.agent_client import AgentUnavailableError
from holdfast.api.client import ClusterClient
from holdfast.api.cluster_move import find_unready_proxies, list_pinned_sessions, read_move, wait_until_moved
from holdfast.api.procedure.drain import Drain, DrainedServer
from holdfast.api.procedure.hold import HoldError
from holdfast.api.requests import record_audit_event
from holdfast.core.model.cluster_move import ClusterMove
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.deadline import Backoff
from holdfast.core.model.drain import AWAITED_PREFIX, DEFAULT_DRAIN, DrainOptions
from holdfast.core.model.errors import DcsUnavailableError, HoldfastError, PostgresError
from holdfast.core.model.formatting import format_bytes
from holdfast.core.model.json_record import JsonRecord
from holdfast.features.upgrade import fence, preflight, replication
from holdfast.features.upgrade.context import Upgrade
from holdfast.features.upgrade.replication import Link, format_names
from holdfast.features.upgrade.timeouts import CutoverTimeouts
from holdfast.system import schedule
from holdfast.system.tasks import gather_all
from holdfast.system.waiting import Wait

_TIMEOUTS: Final = CutoverTimeouts()
_WAIT_SHARE: Final = 6
"""The part of ``max_stall_ms`` (one in six) that direct writers and the lag may each take."""
STEPS: Final = {
    "compare": "compare the clusters' rows",
    "check": "wait for running work, compare roles and definitions, and wait for a low lag",
    "fence": "hold the clients, and fence the active cluster",
    "transfer": "wait for the last commit, and copy the sequences",
    "switch": "make the other cluster writable, release the clients, and reverse the replication",
}
"""The parts of a switch, for its plan. They are not steps of the procedure, because a switch is never resumed."""


class _NotReadyError(HoldfastError):
    """A reason not to switch that may end by itself."""


_TRANSIENT: Final = (_NotReadyError, HoldError, PostgresError, AgentUnavailableError, DcsUnavailableError, TimeoutError)


@dataclass(frozen=True, slots=True)
class CutoverOptions:
    """The operator's choices for a cutover or a rollback."""

    max_stall_ms: int = _TIMEOUTS.max_stall_ms
    """Time after which an attempt that holds clients is given up, counted from the end of the drain."""
    timeout_s: int = _TIMEOUTS.cutover_timeout_s
    """Time after which no further attempt is made."""
    force: bool = False
    """True to accept a switch that might not be reversible, and the end of pinned sessions. Neither loses a commit."""
    lose_changes: bool = False
    """True to accept the loss of unreplicated changes: to roles, HBA rules, definitions and large objects."""
    lose_slots: bool = False
    """True to accept the loss of the logical slots of CDC consumers."""
    compares_rows: bool = False
    drain: DrainOptions = DEFAULT_DRAIN


@dataclass(frozen=True, slots=True)
class CutoverResult(JsonRecord):
    """A completed cutover or rollback."""

    active_cluster: str
    held_ms: int | None
    """Time from the request to hold clients until their release; None if an earlier attempt had completed."""


@dataclass(frozen=True, slots=True)
class DatabaseReplication:
    """The replication of one database, from the active cluster to the other."""

    database: str
    state: str
    """``streaming``, ``inactive``, ``stalled``, ``invalidated`` or ``missing``."""
    lag_bytes: int | None


@dataclass(frozen=True, slots=True)
class ReplicationStatus(JsonRecord):
    """The state of an upgrade whose replication has been set up."""

    active: Literal["source", "target"]
    is_switching: bool
    databases: tuple[DatabaseReplication, ...]
    warnings: tuple[str, ...]

    def __str__(self) -> str:
        lines = [f"the {self.active} serves the clients{', and a switch is in progress' if self.is_switching else ''}"]
        for entry in self.databases:
            lag = "" if entry.lag_bytes is None else f", lag {format_bytes(entry.lag_bytes)}"
            lines.append(f"replication of database {entry.database}: {entry.state}{lag}")
        return "\n".join([*lines, *(f"WARNING: {warning}" for warning in self.warnings)])


async def read_status(upgrade: Upgrade) -> ReplicationStatus:
    """Return the active cluster and the lag of the other. Raises `DcsUnavailableError`."""
    move = await read_move(upgrade.source)
    is_moved = move is not None and move.active == upgrade.target.name
    active = upgrade.target if is_moved else upgrade.source
    databases = []
    try:
        for name, slot in (await replication.read_upgrade_slots(upgrade, active)).items():
            state, lag_bytes = ("missing", None) if slot is None else (slot.state, slot.lag_bytes)
            databases.append(DatabaseReplication(name, state, lag_bytes))
        warnings = await replication.list_slots_at_risk(upgrade, active)
    except HoldfastError as error:
        warnings = [f"cluster {active.name}: {error}"]
    is_switching = move is not None and move.is_switching
    return ReplicationStatus("target" if is_moved else "source", is_switching, tuple(databases), tuple(warnings))


async def switch_clusters(upgrade: Upgrade, new: ClusterClient, options: CutoverOptions) -> CutoverResult:
    """Make ``new`` the writable cluster: the target in a cutover, and the source in a rollback.

    After a `HoldfastError`, `read_status` tells which cluster is writable.
    """
    move = await _read_move(upgrade)
    if options.compares_rows and move.active != new.name:
        await replication.compare_rows(upgrade)
    return await _Switch(upgrade, new, options).run()


async def check_switch(upgrade: Upgrade, new: ClusterClient, options: CutoverOptions) -> None:
    """Raise the `HoldfastError` with which the checks of `switch_clusters` would now fail. Changes nothing."""
    if (await _read_move(upgrade)).active != new.name:
        await _Switch(upgrade, new, options).check()


async def _read_move(upgrade: Upgrade) -> ClusterMove:
    move = await read_move(upgrade.source)
    if move is None or move.is_final:
        raise HoldfastError("the clusters do not replicate to each other: see `holdfast upgrade major status`")
    return move


class _Switch:
    """One change of the writable cluster, in as many attempts as it needs."""

    def __init__(self, upgrade: Upgrade, new: ClusterClient, options: CutoverOptions) -> None:
        self._upgrade = upgrade
        self._new = new
        self._options = options
        self._old = upgrade.target if new is upgrade.source else upgrade.source
        self._dcs = upgrade.source.dcs()
        self._deadline_s = time.monotonic() + options.timeout_s
        self._wait_ms = max(1, options.max_stall_ms // _WAIT_SHARE)
        self._settle_timeout = Backoff(_TIMEOUTS.settle_timeout_ms / 1000)
        self._has_waited = False
        self._held_ms: int | None = None
        self._large_objects: dict[str, str] | None = None
        """Their versions in the old cluster before the last full comparison; None if changes may be lost."""

    async def run(self) -> CutoverResult:
        upgrade = self._upgrade
        while True:
            try:
                async with replication.open_link(self._old, self._new, upgrade.plan.databases) as link:
                    await self._attempt(link)
                break
            except _TRANSIENT as error:
                reason = str(error) or "a server did not respond in time"
                if time.monotonic() > self._deadline_s:
                    raise HoldfastError(
                        f"could not switch to cluster {self._new.name} within {self._options.timeout_s} s: {reason}. "
                        "`holdfast upgrade major status` shows which cluster is writable"
                    ) from error
                upgrade.report(f"trying again: {reason}")
                await schedule.back_off(_TIMEOUTS.retry_interval_ms / 1000)
        for problem in await wait_until_moved(upgrade.source, upgrade.target):
            upgrade.report(f"warning: {problem}; its clients cannot write until it does")
        await record_audit_event(upgrade.source, "upgrade.switched", active=self._new.name, held_ms=self._held_ms)
        return CutoverResult(self._new.name, self._held_ms)

    async def _attempt(self, link: Link) -> None:
        sides = link.publisher.settle, link.subscriber.settle
        source, target = sides if self._old is self._upgrade.source else reversed(sides)
        async with Wait(self._settle_timeout):
            move = await fence.settle(self._dcs, await _read_move(self._upgrade), source, target)
        if move.active == self._new.name:
            return
        drain = await self._create_drain(link)
        await self._report_work(link)
        began_s = time.monotonic()
        await drain.wait_for_long_work()
        if not self._has_waited:  # the first wait must not use up the time for the lag and for further attempts
            self._has_waited = True
            self._deadline_s += time.monotonic() - began_s
        await self._prepare(link)
        await drain.wait_for_long_work()
        limit_ms = self._options.max_stall_ms
        held_at_s = time.monotonic()
        # The hold outlasts the switch, so that an agent can reopen the fence first if this process is killed.
        async with drain.hold("major upgrade", 2 * limit_ms), asyncio.timeout(3 * limit_ms / 1000):
            drained_at_s = time.monotonic()
            for notice in drain.notices:
                self._upgrade.report(notice)
            for backend in drain.lost_work:  # unlike in a switchover, the server keeps running
                await link.publisher.terminate_work(backend)
            move = await fence.begin_switch(self._dcs, move, limit_ms)
            try:
                await self._transfer(link, move.generation, drained_at_s + limit_ms / 1000)
                move = await fence.decide_switch(self._dcs, move, self._new.name)
            except HoldfastError:
                with contextlib.suppress(HoldfastError):  # otherwise the next attempt or the agent does it
                    await fence.open_active(self._dcs, move, source, target)
                raise
            move = await fence.open_active(self._dcs, move, source, target)
        if move.active != self._new.name:
            raise _NotReadyError(f"the switch took more than {limit_ms} ms; raise --max-stall")
        self._held_ms = round((time.monotonic() - held_at_s) * 1000)
        async with Wait(self._settle_timeout):
            await link.publisher.settle(move.generation, is_active=False)

    async def check(self) -> None:
        async with replication.open_link(self._old, self._new, self._upgrade.plan.databases) as link:
            await self._report_work(link)
            await self._check(link)

    async def _create_drain(self, link: Link) -> Drain:
        old = self._old
        node = await old.find_serving_primary() or old.name
        server = DrainedServer(node, old.dcs(), DcsKeys(old.name), link.publisher.list_backends)
        return Drain(server, self._options.drain, (await old.read_policy()).drain_timeout_s)

    async def _report_work(self, link: Link) -> None:
        for backend in await link.publisher.list_backends():
            if backend.is_slow:
                self._upgrade.report(AWAITED_PREFIX + backend.describe())

    async def _check(self, link: Link) -> None:
        upgrade = self._upgrade
        if self._new is upgrade.target and (problems := await find_unready_proxies(upgrade.source)):
            raise _NotReadyError(format_names(problems))
        if refusals := await link.publisher.find_untrusted_code():  # it is about to become the subscriber
            raise _NotReadyError(format_names([str(refusal) for refusal in refusals]))
        await self._check_hba()
        await self._compare_all_definitions(link)
        await self._check_slots()
        if not self._options.force and (problems := await self._list_forcible_problems(link)):
            raise _NotReadyError(f"{'; '.join(problems)}. Correct that, or use --force to accept all of it")

    async def _compare_all_definitions(self, link: Link) -> None:
        """Make the full comparison, which is too slow for the hold, and prepare `_check_unfenced`."""
        if self._options.lose_changes:
            return
        began_s = time.monotonic()
        self._large_objects = await link.publisher.read_large_object_versions()
        unreplicated = await link.publisher.list_unreplicated_databases()
        scan_ms = (time.monotonic() - began_s) * 1000
        await self._check_definitions(link, is_shared_only=False)
        if unreplicated:  # last, because its remedy would also accept all other differences
            raise HoldfastError(
                f"cluster {self._old.name} has databases that are not replicated, and that were created or changed "
                f"during the upgrade: {format_names(unreplicated)}. Drop what was added, or copy the changes to "
                f"{self._new.name} and use --lose-changes"
            )
        await self._check_new_templates(link)
        if scan_ms > self._options.max_stall_ms / 2:
            raise _NotReadyError(
                f"the clients would wait {scan_ms:.0f} ms for the check of the large objects and templates, which is "
                "over half of --max-stall. Raise that or, if neither is written to, use --lose-changes"
            )

    async def _check_new_templates(self, link: Link) -> None:
        """Raise if a template has changed in the cluster that is about to become active."""
        if self._options.lose_changes:
            return
        if changed := await link.subscriber.list_unreplicated_databases():
            raise HoldfastError(
                f"cluster {self._new.name} may lack data of {self._old.name}, because databases that are not "
                f"replicated were changed in it during the upgrade: {format_names(changed)}. Drop what was added, or "
                "restore what was removed and use --lose-changes"
            )

    async def _check_hba(self) -> None:
        """Raise if the switch would bring back an HBA rule that was removed, or drop one that was added."""
        if self._options.lose_changes:
            return
        if differences := await preflight.compare_hba(self._upgrade.source, self._upgrade.target):
            raise HoldfastError(
                f"the HBA rules of the clusters differ: {format_names(differences)}. They are copied only once. Make "
                "them equal with `holdfast config set --hba` and `holdfast config unset --hba`, or in agent.toml, or "
                f"accept those of {self._new.name} with --lose-changes"
            )

    async def _check_unfenced(self, link: Link) -> None:
        """Raise if a large object or a template, which have no fence, has changed since the full comparison."""
        if self._options.lose_changes:
            return
        if self._large_objects != await link.publisher.read_large_object_versions():
            raise _NotReadyError(f"large objects of {self._old.name} have changed since the clusters were compared")
        if names := await link.publisher.list_unreplicated_databases():
            raise _NotReadyError(f"database {format_names(names)} has changed since the clusters were compared")

    async def _list_forcible_problems(self, link: Link) -> list[str]:
        """Describe everything that ``force`` would accept, so that the operator sees it all before giving it."""
        problems = []
        try:
            # This path is unused so far. Switching back needs it, and so does an agent that ends a cutover.
            await link.publisher.check_publishers()
        except PostgresError as error:
            problems.append(
                f"the primary of {self._old.name} cannot connect to the proxies of {self._new.name} ({error}), "
                "which prevents switching back"
            )
        if slots := await replication.list_slots_at_risk(self._upgrade, self._new):
            problems.append(f"{format_names(slots)}, so a failover could prevent switching back")
        if sessions := await list_pinned_sessions(self._upgrade.source):
            problems.append(f"sessions cannot move, and would be terminated: {format_names(sessions)}")
        return problems

    async def _check_slots(self) -> None:
        if not self._options.lose_slots:
            await replication.require_no_consumer_slots(self._upgrade, self._old)

    async def _prepare(self, link: Link) -> None:
        """Do everything that needs no hold, and wait until the lag is low."""
        await link.subscriber.create_slots()
        await self._check(link)
        await link.publisher.record_shared_definitions()
        if self._large_objects is not None:  # `_transfer` confirms them
            await link.publisher.record_large_object_versions(self._large_objects)
        await gather_all(side.read_sequences() for side in (link.publisher, link.subscriber))  # fills the caches
        while (lag_ms := await replication.catch_up(self._upgrade, link, self._old, self._deadline_s)) > self._wait_ms:
            if time.monotonic() > self._deadline_s:
                raise _NotReadyError(
                    f"the replication lag is {lag_ms:.0f} ms, but may be at most {self._wait_ms} ms. "
                    "Reduce the write load, or raise --max-stall or --timeout"
                )
        await self._check_slots()  # the wait can take minutes
        await self._check_new_templates(link)

    async def _transfer(self, link: Link, generation: int, deadline_s: float) -> None:
        """Fence the old cluster, and make the new one its equal. The clients are waiting."""
        markers = await link.publisher.close_fence(generation, self._wait_ms)
        if not self._options.lose_changes:
            await link.publisher.wait_for_writers(self._wait_ms)
        sequences = await link.publisher.read_sequences()
        await self._check_definitions(link, is_shared_only=True)
        await self._check_unfenced(link)
        if behind := await link.subscriber.wait_for_markers(markers, (deadline_s - time.monotonic()) * 1000):
            raise _NotReadyError(f"the replication of {', '.join(behind)} did not catch up in time")
        position = await link.subscriber.write_sequences(generation, sequences)
        await link.publisher.skip_to(generation, position)

    async def _check_definitions(self, link: Link, *, is_shared_only: bool) -> None:
        if self._options.lose_changes:
            return
        if differences := await replication.compare_definitions(link, is_shared_only=is_shared_only):
            raise HoldfastError(
                f"cluster {self._new.name} differs from {self._old.name} in: {format_names(differences)}. Replication "
                "does not copy such changes. Make them in both clusters (`pg_dumpall --globals-only` prints the roles "
                "with their password hashes), or accept their loss with --lose-changes"
            )
