"""The status query of the HA loop, and its conversion to a `ServerView`."""

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from holdfast.core.model.cluster_state import Member
from holdfast.core.model.errors import PostgresError
from holdfast.core.model.lsn import Lsn, TimelineHistory, WalPosition
from holdfast.core.model.region import REGION_APPLICATION_NAME
from holdfast.core.model.server_view import Replica, ServerStatus, ServerView
from holdfast.postgres.config import REPLICATION_ROLE, add_known_addresses, parse_upstream_address
from holdfast.postgres.instance import Instance
from holdfast.postgres.session import APPLICATION_NAME, SuperuserSession
from holdfast.postgres.wal.timelines import locate_lsn, read_history, truncate_history

_READ_ALL_STATS_OID = 3375
"""Without the privileges of pg_read_all_stats, the statistics functions return nulls instead of an error."""
_POLLING_APPLICATIONS = (APPLICATION_NAME, "holdfast_probe", "holdfast reads")
"""The sessions of the local agent, of the other voters and of the proxies that are in use without any client."""
_IS_CLIENT = f"backend_type = 'client backend' AND application_name NOT IN {_POLLING_APPLICATIONS}"
_IS_ACTIVE_CLIENT = f"{_IS_CLIENT} AND state IS DISTINCT FROM 'idle'"
_MAX_LIGHT_CLIENTS = 4
_MAX_LIGHT_TRANSACTION = "200 ms"
"""The traffic is not light with more transactions in progress, or with a longer one."""
# The CTE is evaluated first, so the evidence that replay has reached the end of WAL is older than the LSNs. The views
# pg_stat_activity and pg_stat_replication are avoided: they wait for locks on pg_authid and pg_database.
# A logical walsender need never return to its main wait, but releases commits only if it has a sync_priority.
_POLL_QUERY = f"""
WITH seen AS MATERIALIZED (
  SELECT pg_is_in_recovery() AS standby,
         max(wait_event) FILTER (WHERE backend_type = 'startup') AS startup_waits_for,
         bool_or(wait_event LIKE 'RecoveryConflict%' OR wait_event = 'BufferCleanup'
                 OR wait_event_type IN ('Lock', 'BufferPin'))
           FILTER (WHERE backend_type = 'startup') AS replay_blocked,
         array_agg(pid) FILTER (WHERE backend_type = 'walreceiver') AS walreceivers,
         max(wait_event) FILTER (WHERE backend_type = 'walreceiver') AS walreceiver_waits_for,
         json_object_agg(pid, wait_event IN ('CheckpointerMain', 'CheckpointWriteDelay', 'WalSenderMain'))
           FILTER (WHERE backend_type = 'checkpointer'
                      OR pid IN (SELECT pid FROM pg_stat_get_wal_senders()
                                  WHERE state IN ('streaming', 'stopping') AND (datid IS NULL OR sync_priority > 0)))
           AS releasers,
         count(*) FILTER (WHERE {_IS_ACTIVE_CLIENT}) AS active_clients,
         bool_or(state = 'disabled'
                 OR coalesce(xact_start, state_change, backend_start) < now() - interval '{_MAX_LIGHT_TRANSACTION}')
           FILTER (WHERE {_IS_ACTIVE_CLIENT}) AS has_slow_client,
         concat(count(*) FILTER (WHERE {_IS_CLIENT}), ' ', max(state_change) FILTER (WHERE {_IS_CLIENT})) AS clients
    FROM pg_stat_get_activity(NULL)
)
SELECT standby, startup_waits_for, walreceivers,
       (SELECT status FROM pg_stat_wal_receiver),
       (SELECT walreceiver_waits_for = 'WalReceiverMain' OR last_msg_send_time <> last_msg_receipt_time
          FROM pg_stat_wal_receiver),
       CASE WHEN NOT standby THEN pg_current_wal_flush_lsn()::text END,
       CASE WHEN NOT standby THEN pg_walfile_name(pg_current_wal_flush_lsn()) END,
       pg_last_wal_replay_lsn()::text,
       pg_last_wal_receive_lsn()::text,
       current_setting('synchronous_standby_names'),
       current_setting('primary_conninfo'),
       pg_size_bytes(current_setting('wal_segment_size')),
       extract(epoch FROM pg_conf_load_time())::text,
       (SELECT json_agg(json_build_array(application_name, state, flush_lsn::text, sync_priority))
          FROM pg_stat_get_wal_senders()
          JOIN (SELECT pid, application_name, usesysid FROM pg_stat_get_activity(NULL)) AS activity USING (pid)
         WHERE usesysid = to_regrole('{REPLICATION_ROLE}')),
       CASE WHEN pg_is_in_recovery() THEN pg_is_wal_replay_paused() ELSE false END,
       standby AND coalesce(replay_blocked, false), current_setting('primary_slot_name'), releasers,
       CASE WHEN active_clients <= {_MAX_LIGHT_CLIENTS} AND has_slow_client IS NOT TRUE THEN clients END,
       CASE WHEN NOT standby THEN pg_snapshot_xmax(pg_current_snapshot())::text::bigint END,
       (SELECT (1000 * extract(epoch FROM clock_timestamp() - last_msg_receipt_time))::bigint
          FROM pg_stat_wal_receiver),
       pg_has_role({_READ_ALL_STATS_OID}::oid, 'USAGE')
  FROM seen
"""
_WAL_STREAM_WAIT_EVENT = "RecoveryWalStream"
_RETRY_WAIT_EVENT = "RecoveryRetrieveRetryInterval"
_TIMELINE = re.compile(r"\A[0-9A-F]{8}")


@dataclass(frozen=True, slots=True)
class ServerPoll:
    """The result of the status query."""

    is_standby: bool
    startup_wait_event: str | None
    walreceiver_pids: tuple[int, ...]
    walreceiver_status: str | None
    has_received_wal: bool
    """True if the upstream has sent data. The status alone is "streaming" as soon as the walreceiver connects."""
    flush_lsn: Lsn | None
    flush_segment: str | None
    replay_lsn: Lsn | None
    receive_lsn: Lsn | None
    synchronous_names: str
    primary_conninfo: str = field(repr=False)
    segment_bytes: int
    conf_load_time: str
    replicas: tuple[Replica, ...]
    replay_paused: bool
    replay_blocked: bool
    """True if the startup process is waiting on a recovery conflict."""
    primary_slot_name: str
    syncrep_processes: Mapping[int, bool]
    """PIDs of the checkpointer and the walsenders, each with True if the process is idle (see `ReloadTracker`)."""
    relay_flush_lsn: Lsn | None = None
    light_clients: str | None = None
    """The number of client sessions and the time of their last statement; None unless the traffic is light."""
    next_xid: int | None = None
    """On a primary, the ID after that of the newest completed transaction."""
    last_receive_age_ms: int | None = None

    @property
    def is_wal_end_known(self) -> bool:
        """True if the standby has replayed all local WAL. It starts a walreceiver only after that."""
        is_waiting = self.startup_wait_event in (_WAL_STREAM_WAIT_EVENT, _RETRY_WAIT_EVENT)
        return is_waiting or self.walreceiver_status is not None

    @property
    def is_waiting_to_retry(self) -> bool:
        """True if the startup process has found no further WAL, neither in ``pg_wal`` nor by streaming."""
        return self.startup_wait_event == _RETRY_WAIT_EVENT and not self.walreceiver_pids

    @property
    def end_lsn(self) -> Lsn | None:
        """The standby's end of WAL.

        Normally this includes received WAL. But if the startup process is waiting to retry and there is no walreceiver,
        it has replayed every complete record, and anything further is a partial record. That does not hold while it
        waits for a walreceiver, because it may not have run since more WAL arrived.
        """
        if self.is_waiting_to_retry:
            return self.replay_lsn
        ends = [lsn for lsn in (self.receive_lsn, self.replay_lsn) if lsn is not None]
        return max(ends) if ends else None


async def poll_server(session: SuperuserSession, deadline_ms: int) -> ServerPoll:
    """Run the status query. Raises `NotAcceptingError`, `NoResponseError` or `PostgresError`."""
    (row,) = await session.fetch(_POLL_QUERY, deadline_ms=deadline_ms)
    if not row[-1] and session.probe_role is not None:
        session.probe_role.suspend("membership in pg_read_all_stats was revoked")
        (row,) = await session.fetch(_POLL_QUERY, deadline_ms=deadline_ms, as_superuser=True)
    return ServerPoll(
        is_standby=row[0],
        startup_wait_event=row[1],
        walreceiver_pids=tuple(row[2] or ()),
        walreceiver_status=row[3],
        has_received_wal=bool(row[4]),
        flush_lsn=_parse_lsn(row[5]),
        flush_segment=row[6],
        replay_lsn=_parse_lsn(row[7]),
        receive_lsn=_parse_lsn(row[8]),
        synchronous_names=row[9],
        primary_conninfo=row[10],
        segment_bytes=row[11],
        conf_load_time=row[12],
        replicas=_parse_replicas(row[13] or ()),
        replay_paused=row[14],
        replay_blocked=row[15],
        primary_slot_name=row[16],
        syncrep_processes={int(pid): bool(is_idle) for pid, is_idle in (row[17] or {}).items()},
        relay_flush_lsn=next((_parse_lsn(r[2]) for r in row[13] or () if r[0] == REGION_APPLICATION_NAME), None),
        light_clients=row[18],
        next_xid=row[19],
        last_receive_age_ms=None if row[20] is None else max(0, row[20]),
    )


async def find_wal_position(
    poll: ServerPoll, instance: Instance, purpose: str = "wal"
) -> tuple[WalPosition, TimelineHistory]:
    """Return the end of WAL and its timeline history. Raises `PostgresError` if the files cannot be read in time.

    A caller that runs beside the HA loop's poll needs a ``purpose`` of its own (see `DiskExecutor`).
    """
    timeline = None if poll.is_standby else _parse_timeline(poll)
    if timeline is not None and poll.flush_lsn is not None and instance.primary_history is not None:
        cached_timeline, history = instance.primary_history
        if cached_timeline == timeline:
            return WalPosition(timeline, poll.flush_lsn), history
    find = partial(_read_wal_position, poll, instance.layout.wal_dir)
    position, history = await instance.run_disk_io(purpose, find)
    if timeline is not None:
        instance.primary_history = timeline, history
    return position, history


def has_managed_upstream(poll: ServerPoll, instance: Instance) -> bool:
    """Return whether a standby uses the connection and slot that the agent wrote; ALTER SYSTEM overrides them.

    The connection is also outdated if it does not work, and the upstream's name now has other addresses.
    """
    upstream = instance.runtime.upstream
    is_waiting = poll.walreceiver_status != "streaming"
    if upstream and is_waiting and set(add_known_addresses(upstream).known_addresses) != set(upstream.known_addresses):
        return False
    return (poll.primary_conninfo, poll.primary_slot_name) == instance.configuration.build_upstream(instance.runtime)


def build_server_view(
    poll: ServerPoll, position: WalPosition, history: TimelineHistory, instance: Instance
) -> ServerView:
    """Convert the poll of a running server, with the result of `find_wal_position`, into the input of the rules."""
    pid = instance.postmaster_pid
    return ServerView(
        status=ServerStatus.STANDBY if poll.is_standby else ServerStatus.PRIMARY,
        position=position,
        replay_lsn=poll.replay_lsn if poll.is_standby else None,
        history=history,
        upstream_host=parse_upstream_address(poll.primary_conninfo) if poll.is_standby else None,
        uses_own_slot=bool(poll.primary_slot_name) and has_managed_upstream(poll, instance),
        has_walreceiver=bool(poll.walreceiver_pids),
        streaming=poll.walreceiver_status == "streaming" and poll.has_received_wal,
        synchronous_standby_names=poll.synchronous_names,
        standby_names_applied=pid is not None
        and instance.reload_tracker.is_applied(poll.conf_load_time, poll.syncrep_processes, pid),
        replicas=poll.replicas,
        relay_flush_lsn=poll.relay_flush_lsn,
        last_receive_age_ms=poll.last_receive_age_ms,
        is_replay_blocked=poll.replay_blocked,
        is_promoting=poll.is_standby and instance.promoting_to is not None,
    )


def _read_wal_position(poll: ServerPoll, wal_dir: Path) -> tuple[WalPosition, TimelineHistory]:
    if poll.is_standby:
        if poll.end_lsn is None:
            raise PostgresError("the standby has not reported a WAL position yet")
        return locate_lsn(wal_dir, poll.end_lsn, poll.segment_bytes)
    assert poll.flush_lsn is not None
    timeline = _parse_timeline(poll)
    history = read_history(wal_dir, timeline)
    if history is None:
        raise PostgresError(f"the history file of the primary's timeline {timeline} is missing in {wal_dir}")
    return WalPosition(timeline, poll.flush_lsn), truncate_history(timeline, history)


def _parse_timeline(poll: ServerPoll) -> int:
    match = _TIMELINE.match(poll.flush_segment or "")
    if match is None:
        raise PostgresError(f"invalid WAL segment name {poll.flush_segment!r}")
    return int(match[0], 16)


def _parse_lsn(text: str | None) -> Lsn | None:
    return None if text is None else Lsn.parse(text)


def _parse_replicas(rows: Any) -> tuple[Replica, ...]:
    replicas = []
    for name, state, flushed, priority in rows:
        if (member := Member.parse(name)) is not None:
            replicas.append(Replica(member, state, _parse_lsn(flushed), bool(priority)))
    return tuple(replicas)
