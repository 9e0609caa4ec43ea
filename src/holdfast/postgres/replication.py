"""Replication operations on a running server: detach, follow, promote, quorum changes and replication slots.

The corresponding methods of `Server` document their contracts.
"""

import asyncio
import contextlib
import os
import re
import signal
from collections.abc import Collection, Mapping
from functools import partial

import structlog

from holdfast.core.model.cluster_state import Member, Quorum
from holdfast.core.model.errors import PostgresError
from holdfast.core.model.lsn import Lsn, TimelineHistory, WalPosition
from holdfast.core.model.region import REGION_APPLICATION_NAME, REGION_SLOT_NODE
from holdfast.core.model.server_view import Upstream, WalSender
from holdfast.postgres.activity_stats import HEARTBEAT_SQL, LOCAL_ROW
from holdfast.postgres.config import BARRIER, RuntimeConfig, add_known_addresses, get_slot_name, get_slot_node
from holdfast.postgres.epochs import record_epoch_start
from holdfast.postgres.instance import Instance
from holdfast.postgres.poll import ServerPoll, find_wal_position, has_managed_upstream, poll_server
from holdfast.postgres.process import find_unidentified_children, list_recovery_processes, read_child_titles
from holdfast.postgres.schema import NO_LOCK_WAIT, commit_with_fallback
from holdfast.postgres.session import APPLICATION_NAME
from holdfast.postgres.unexpected_promotion import clear_record
from holdfast.postgres.wal.retention import ARCHIVE_SLOT, REWIND_SLOT
from holdfast.postgres.wal.spare_segments import remove_spare_segments
from holdfast.postgres.wal.timelines import find_unreached_timeline, read_history, write_placeholders
from holdfast.system.waiting import Wait

_log = structlog.get_logger(__name__)
_POLL_S = 0.003
_PROMOTION_WATCH_S = 0.05
"""Duration of rapid polling after a promotion request. Recovery conflicts are handled only after it."""
_WALRECEIVER = re.compile(r"\Apostgres: (?!.*(?:\(\d+\)|\[local\])).*\bwalreceiver\b", re.DOTALL)
"""The title of a client's backend has its role and database, which can have any name, followed by its address."""

_ACTIVE_TRANSACTIONS_QUERY = f"""
SELECT count(*) FROM pg_stat_activity
 WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()
   AND (xact_start IS NOT NULL OR state_change > clock_timestamp() - make_interval(secs => %s))
   AND application_name <> '{APPLICATION_NAME}'
"""
_CANCEL_CONFLICTS_QUERY = """
SELECT CASE WHEN state = 'active' THEN pg_cancel_backend(pid) ELSE pg_terminate_backend(pid) END
  FROM pg_stat_activity
 WHERE backend_type = 'client backend' AND xact_start IS NOT NULL AND pid <> pg_backend_pid()
"""
"""This includes the agent's own sessions, since inspecting a large buffer cache takes seconds."""
_SLOTS_QUERY = f"""
SELECT slot_name, coalesce(wal_status, 'lost') = 'lost'
                  OR (pg_is_in_recovery() AND coalesce(xmin, catalog_xmin) IS NOT NULL), active
  FROM pg_replication_slots
 WHERE slot_type = 'physical' AND slot_name LIKE 'holdfast\\_%' AND NOT starts_with(slot_name, '{ARCHIVE_SLOT}')
"""
"""A former primary's slots keep the standbys' last feedback, which it would pass on to its primary forever."""
_TERMINATE_LOGICAL_WALSENDERS_QUERY = """
SELECT pg_terminate_backend(pid) FROM pg_stat_get_wal_senders()
 WHERE pid IN (SELECT active_pid FROM pg_get_replication_slots() WHERE slot_type = 'logical')
"""
FREE_REPLICATION_QUERY = """
SELECT name, current_setting(name)::int - used
  FROM (VALUES ('max_replication_slots', (SELECT count(*) FROM pg_get_replication_slots())),
               ('max_wal_senders', (SELECT count(*) FROM pg_stat_get_wal_senders()))) AS limits (name, used)
"""
_WALSENDERS_QUERY = """
SELECT s.slot_name, s.active_pid, r.reply_time::text
  FROM pg_replication_slots s JOIN pg_stat_replication r ON r.pid = s.active_pid
 WHERE s.slot_type = 'physical' AND s.slot_name LIKE 'holdfast\\_%'
"""
_TERMINATE_WALSENDER_QUERY = """
SELECT pg_terminate_backend(active_pid) FROM pg_replication_slots WHERE slot_name = %s AND active_pid = %s
"""
_ADVANCE_SLOTS_QUERY = """
SELECT pg_replication_slot_advance(s.slot_name, w.lsn)
  FROM unnest(%s::text[], %s::pg_lsn[]) AS w (slot, lsn)
  JOIN pg_replication_slots s ON s.slot_name = w.slot
 WHERE s.slot_type = 'physical' AND NOT s.active AND s.restart_lsn < w.lsn AND s.wal_status <> 'lost'
"""


_CHECKPOINT_QUERY = """
SELECT checkpoint_lsn::text, redo_lsn::text,
       (SELECT min(restart_lsn)::text FROM pg_replication_slots WHERE slot_name = ANY(%s) AND wal_status <> 'lost')
  FROM pg_control_checkpoint() WHERE %s OR NOT pg_is_in_recovery()
"""


_LAST_MESSAGE_QUERY = """
SELECT extract(epoch FROM clock_timestamp() - last_msg_receipt_time)::float8, written_lsn::text
  FROM pg_stat_wal_receiver WHERE last_msg_receipt_time IS NOT NULL AND written_lsn IS NOT NULL
"""


async def stop_streaming(instance: Instance) -> WalPosition:
    """Stop the walreceiver and return the final end of WAL, as required to join an election."""
    poll = await poll_server(instance.get_session("poll"), instance.timeouts.agent_statement_timeout_ms)
    _require_standby(poll)
    if instance.promoting_to is not None:
        await instance.kill()
        raise PostgresError("the standby was stopped because a requested promotion cannot be canceled")
    await _record_last_receive_time(instance)
    desired = RuntimeConfig(synchronous_names=BARRIER, upstream=None, application_name=None, cancel_conflicts=True)
    # The password file is removed first, so a walreceiver started with the old settings cannot authenticate. One that
    # started earlier is found among the postmaster's children below.
    await instance.apply_config(desired)
    if poll.replay_paused:
        await instance.get_session("poll").fetch("SELECT pg_wal_replay_resume()", as_superuser=True)
    await _wait_until_no_walreceiver(instance)
    end = await _wait_for_wal_end(instance)
    instance.last_receive_s = instance.receive_tracker.get_last_receive_s(end.lsn, asyncio.get_running_loop().time())
    return end


async def _record_last_receive_time(instance: Instance) -> None:
    """Record the time of the walreceiver's last message. A later one moves the end of WAL and invalidates it."""
    rows = await instance.get_session("poll").fetch(
        _LAST_MESSAGE_QUERY, deadline_ms=instance.timeouts.agent_statement_timeout_ms
    )
    for age_s, written in rows:
        instance.receive_tracker.record_last_message(asyncio.get_running_loop().time() - age_s, Lsn.parse(written))


def _start_wait(instance: Instance, timeout_s: float) -> Wait:
    """Begin to wait for the WAL receiver or the startup process."""
    postmaster_pid = instance.require_postmaster().pid
    return Wait(timeout_s, lambda: list_recovery_processes(postmaster_pid), poll_s=_POLL_S)


async def _wait_until_no_walreceiver(instance: Instance) -> None:
    clock = asyncio.get_running_loop().time
    started = clock()
    grace_s = instance.timeouts.walreceiver_exit_timeout_ms / 1000
    wait = _start_wait(instance, grace_s + instance.timeouts.agent_statement_timeout_ms / 1000)
    untitled: set[int] | None = None
    terminated: set[int] = set()
    while True:
        postmaster = instance.require_postmaster()
        titles = await asyncio.to_thread(read_child_titles, postmaster.pid)
        poll = await poll_server(instance.get_session("poll"), instance.timeouts.agent_statement_timeout_ms)
        _require_standby(poll)
        await _resolve_recovery_conflict(instance, poll)
        now_untitled = {pid for pid, title in titles.items() if not title}
        untitled = now_untitled if untitled is None else untitled & now_untitled
        if untitled:
            untitled = await asyncio.to_thread(find_unidentified_children, postmaster.pid, untitled)
        receivers = set(poll.walreceiver_pids) | {pid for pid, title in titles.items() if _WALRECEIVER.match(title)}
        if not receivers and not untitled:
            return
        if clock() - started > grace_s:
            for pid in receivers - terminated:
                _log.info("terminating a walreceiver that survived the reload", pid=pid, node=instance.node)
                _terminate(pid)
                terminated.add(pid)
        if not await wait.pause():
            if receivers:
                raise PostgresError(f"could not detach the standby: walreceiver {sorted(receivers)} ignored SIGTERM")
            raise PostgresError(
                f"could not detach the standby: processes {sorted(untitled)} have no title, and could be walreceivers"
            )


async def _wait_for_wal_end(instance: Instance) -> WalPosition:
    wait = _start_wait(instance, instance.timeouts.election_timeout_ms / 1000)
    while True:
        poll = await poll_server(instance.get_session("poll"), instance.timeouts.agent_statement_timeout_ms)
        _require_standby(poll)
        if poll.walreceiver_pids:
            raise PostgresError("a walreceiver restarted while the standby was being detached")
        await _resolve_recovery_conflict(instance, poll)
        if poll.is_wal_end_known:
            instance.is_wal_end_known = True
        if instance.is_wal_end_known:
            position, _ = await find_wal_position(poll, instance, "end of wal")
            return position
        if not await wait.pause():
            raise PostgresError("could not determine end of WAL: standby is still replaying local WAL")


async def _resolve_recovery_conflict(instance: Instance, poll: ServerPoll) -> None:
    """Cancel the sessions that currently block replay.

    Setting the standby delays to zero is not enough: a waiting startup process does not reload its configuration.
    """
    if poll.replay_blocked:
        rows = await instance.get_session("work").fetch(_CANCEL_CONFLICTS_QUERY)
        _log.info("canceled sessions that may block WAL replay", count=len(rows), node=instance.node)


def _terminate(pid: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGTERM)


async def follow(instance: Instance, upstream: Upstream, member: Member) -> None:
    poll = await poll_server(instance.get_session("work"), instance.timeouts.agent_statement_timeout_ms)
    _require_standby(poll)
    name = REGION_APPLICATION_NAME if upstream.is_remote else member.application_name
    desired = RuntimeConfig(BARRIER, add_known_addresses(upstream), name, cancel_conflicts=False)
    previous = instance.runtime.upstream
    if previous is None or (previous.host, previous.port) != (upstream.host, upstream.port):
        instance.is_changing_upstream = True
    if instance.runtime != desired or not instance.is_config_applied or not has_managed_upstream(poll, instance):
        await instance.apply_config(desired)


async def unblock_upstream_change(instance: Instance, poll: ServerPoll) -> None:
    """Cancel the queries that keep a standby from following a new primary, whose commits may wait for it.

    The startup process starts a walreceiver only after it has replayed the WAL that it has.
    """
    if poll.walreceiver_status == "streaming" and not poll.replay_blocked:
        instance.is_changing_upstream = False
    if instance.is_changing_upstream:
        with contextlib.suppress(PostgresError):  # the next poll repeats it
            await _resolve_recovery_conflict(instance, poll)


async def promote(instance: Instance, epoch: int) -> None:
    """Promote the standby so that its new timeline equals `epoch`."""
    session = instance.get_session("work")
    poll = await poll_server(session, instance.timeouts.agent_statement_timeout_ms)
    if not poll.is_standby:
        position, _ = await find_wal_position(poll, instance, "end of wal")
        if position.timeline == epoch:
            return
        raise PostgresError(
            f"cannot promote to epoch {epoch}: the server is already primary on timeline {position.timeline}"
        )
    await _resolve_recovery_conflict(instance, poll)
    if instance.promoting_to == epoch:
        await _watch_promotion(instance)
        return
    if poll.synchronous_names != BARRIER:
        raise PostgresError(
            f"cannot promote: synchronous_standby_names is {poll.synchronous_names!r}, which is not the barrier"
        )
    if timeline := await asyncio.to_thread(find_unreached_timeline, instance.layout.wal_dir, poll.end_lsn):
        # PostgreSQL would record that timeline as the parent of the new one. A start removes its history file.
        await instance.stop("fast", instance.timeouts.stop_timeout_ms, escalate=True)
        raise PostgresError(f"the standby was stopped: timeline {timeline} already exists, but it has not reached it")
    if instance.change_trial is not None and not await instance.change_trial.prepare_promotion():
        return
    if instance.before_promotion is not None:
        await instance.before_promotion()
    ((archiving,),) = await session.fetch("SELECT current_setting('archive_mode') <> 'off'")
    try:
        written = await asyncio.to_thread(
            write_placeholders, instance.layout.wal_dir, epoch, instance.user, archived=archiving
        )
        await asyncio.to_thread(clear_record, instance.layout)
    except OSError as error:
        raise PostgresError(f"could not prepare the promotion to timeline {epoch}: {error}") from error
    if poll.end_lsn is not None:
        await asyncio.to_thread(remove_spare_segments, instance.layout.wal_dir, poll.end_lsn, poll.segment_bytes)
    _log.info("promoting", epoch=epoch, placeholders=written, node=instance.node)
    ((promoted,),) = await session.fetch("SELECT pg_promote(false)")
    if not promoted:
        raise PostgresError("pg_promote() failed")
    instance.promoting_to = epoch
    await _watch_promotion(instance)


async def _watch_promotion(instance: Instance) -> None:
    """Poll rapidly for a short time, because clients are waiting for the promotion."""

    async def is_promoted() -> bool:
        ((standby,),) = await instance.get_session("work").fetch("SELECT pg_is_in_recovery()")
        return not standby

    await Wait.fixed(_PROMOTION_WATCH_S, poll_s=_POLL_S).until(is_promoted)


async def set_quorum(instance: Instance, quorum: Quorum | None) -> None:
    """Set `synchronous_standby_names`. None sets the barrier, behind which no commit is acknowledged."""
    names = BARRIER if quorum is None else str(quorum) if quorum.num_sync else ""
    await instance.update_config(synchronous_names=names)
    sync_members = quorum.members if quorum is not None and quorum.num_sync else frozenset()

    async def have_reloaded() -> bool:
        poll = await poll_server(instance.get_session("work"), instance.timeouts.agent_statement_timeout_ms)
        return all(r.is_sync_candidate == (r.member in sync_members) for r in poll.replicas if r.state == "streaming")

    # Each walsender reloads separately; a stuck one confirms nothing anyway.
    await Wait.fixed(instance.timeouts.quorum_reload_wait_ms / 1000, poll_s=_POLL_S).until(have_reloaded)


async def write_epoch_record(instance: Instance, epoch: int) -> Lsn:
    await record_epoch_start(instance, epoch)
    return await read_flush_lsn(instance)


async def read_flush_lsn(instance: Instance) -> Lsn:
    """Return a primary's flush LSN. Raises `PostgresError` on a standby."""
    ((text,),) = await instance.get_session("work").fetch("SELECT pg_current_wal_flush_lsn()::text")
    return Lsn.parse(text)


async def write_heartbeat(instance: Instance, epoch: int, deadline_ms: float | None) -> None:
    session = instance.get_session("heartbeat", settings=NO_LOCK_WAIT)
    await commit_with_fallback(session, HEARTBEAT_SQL.format(row=LOCAL_ROW, epoch=epoch), deadline_ms=deadline_ms)


async def count_active_transactions(instance: Instance) -> int:
    """Count the client sessions that are in a transaction or were active within the switchover quiet period."""
    quiet_period_s = instance.timeouts.switchover_quiet_period_ms / 1000
    ((count,),) = await instance.get_session("work").fetch(_ACTIVE_TRANSACTIONS_QUERY, (quiet_period_s,))
    return int(count)


async def ensure_slots(instance: Instance, nodes: Collection[str]) -> None:
    """Keep one replication slot for each other node and, on a primary, the rewind slot. Replace lost slots.

    With a second region, a standby has the rewind slot too: it diverges with its primary if that region is promoted.
    """
    session = instance.get_session("slots")
    desired = {get_slot_name(node) for node in nodes if node != instance.node}
    checkpoint_rows = await session.fetch(_CHECKPOINT_QUERY, (sorted(desired), REGION_SLOT_NODE in nodes))
    if checkpoint_rows:
        desired.add(REWIND_SLOT)
    slots = {name: (lost, active) for name, lost, active in await session.fetch(_SLOTS_QUERY)}
    for name, (lost, active) in slots.items():
        if (lost or name not in desired) and not active:
            await session.fetch("SELECT pg_drop_replication_slot(%s)", (name,))
    kept = {name for name, (lost, active) in slots.items() if active or not lost}
    for name in sorted(desired - kept):
        await session.fetch("SELECT pg_create_physical_replication_slot(%s, true)", (name,))
    for checkpoint, redo, min_restart in checkpoint_rows:
        min_restart_lsn = None if min_restart is None else Lsn.parse(min_restart)
        start = instance.checkpoints.update_retention_lsn(Lsn.parse(checkpoint), Lsn.parse(redo), min_restart_lsn)
        if start is not None:
            await session.fetch(_ADVANCE_SLOTS_QUERY, ([REWIND_SLOT], [str(start)]))


async def count_free_replication(instance: Instance) -> dict[str, int]:
    return {name: int(free) for name, free in await instance.get_session("slots").fetch(FREE_REPLICATION_QUERY)}


async def advance_slots(instance: Instance, flushed: Mapping[str, Lsn]) -> None:
    if not flushed:
        return
    names = [get_slot_name(node) for node in flushed]
    try:
        await instance.get_session("slots").fetch(_ADVANCE_SLOTS_QUERY, (names, [str(lsn) for lsn in flushed.values()]))
    except PostgresError as error:
        _log.debug("slots were not advanced", reason=str(error), node=instance.node)


async def list_walsenders(instance: Instance) -> dict[str, WalSender]:
    rows = await instance.get_session("slots").fetch(_WALSENDERS_QUERY)
    return {get_slot_node(name): WalSender(pid, replied) for name, pid, replied in rows}


async def terminate_walsender(instance: Instance, node: str, sender: WalSender) -> None:
    await instance.get_session("slots").fetch(_TERMINATE_WALSENDER_QUERY, (get_slot_name(node), sender.pid))


async def terminate_logical_walsenders(instance: Instance) -> None:
    try:
        await instance.get_session("work").fetch(_TERMINATE_LOGICAL_WALSENDERS_QUERY)
    except PostgresError as error:
        _log.warning("logical walsenders were not terminated", reason=str(error), node=instance.node)


async def kill_walsender(instance: Instance, sender: WalSender) -> None:
    """Send SIGKILL to a walsender if it still belongs to this server."""
    pid = instance.postmaster_pid
    titles = {} if pid is None else await asyncio.to_thread(read_child_titles, pid)
    if "walsender" in titles.get(sender.pid, ""):
        with contextlib.suppress(ProcessLookupError):
            os.kill(sender.pid, signal.SIGKILL)


def _require_standby(poll: ServerPoll) -> None:
    if not poll.is_standby:
        raise PostgresError("the server is a primary, not a standby")


async def read_timeline_history(instance: Instance, timeline: int) -> TimelineHistory:
    """Read the local history file of ``timeline``. Raises PostgresError if there is none."""
    find = partial(read_history, instance.layout.wal_dir, timeline)
    history = await instance.run_disk_io("history", find)
    if history is None:
        raise PostgresError(f"there is no history file of timeline {timeline} in {instance.layout.wal_dir}")
    return history
