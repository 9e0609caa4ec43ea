"""Health checks: conditions that prevent or endanger the next failover (docs/admin/monitoring.md).

The checks measure progress rather than amounts, so that a busy cluster raises no alarm. Their findings inform the
operator, can refuse a switchover and are evidence for repairs; no election depends on them.

Each voter checks its own node. The assessment of the primary, which starts a failover, is in
`holdfast.ha.failure_detection`.
"""

import math
from collections import deque
from collections.abc import Collection, Iterator
from dataclasses import replace
from enum import StrEnum

from holdfast.core.config.thresholds import Thresholds
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.finding_codes import SERVER_LOG_COMMAND
from holdfast.core.model.findings import ArchiverState, Finding, RecoveryState, ServerSample, Severity
from holdfast.core.model.inventory import format_names
from holdfast.core.model.node_health import NodeHealth
from holdfast.core.model.node_report import NodeReport
from holdfast.core.model.server_view import ServerStatus
from holdfast.ha.durability import is_async
from holdfast.ha.observation import Observation


class HealthCondition(StrEnum):
    """Codes of the findings that this module defines."""

    DCS_NOT_WRITABLE = "dcs_not_writable"
    HA_LOOP_STALLED = "ha_loop_stalled"
    AGENT_UNREACHABLE = "agent_unreachable"
    PEER_UNREACHABLE = "peer_unreachable"
    PROXY_UNAVAILABLE = "proxy_unavailable"
    WAL_RECEIVE_STALLED = "wal_receive_stalled"
    WAL_RECEIVE_LAG = "wal_receive_lag"
    WAL_UNVERIFIED = "wal_unverified"
    STANDBY_AHEAD = "standby_ahead"
    REPLAY_PAUSED = "replay_paused"
    REPLAY_DELAYED = "replay_delayed"
    REPLAY_CONFLICT = "replay_conflict"
    REPLAY_STALLED = "replay_stalled"
    REPLAY_BACKLOG = "replay_backlog"
    ARCHIVER_FAILING = "archiver_failing"
    ARCHIVER_STALLED = "archiver_stalled"
    PROCESS_STOPPED = "process_stopped"
    CONFIGURATION_INVALID = "configuration_invalid"
    LOCALE_MISSING = "locale_missing"
    DISK_FULL = "disk_full"
    STORAGE_STALLED = "storage_stalled"
    CHECK_FAILED = "check_failed"
    SERVER_FAILING = "server_failing"

    def describe(self, detail: str = "", objects: tuple[str, ...] = ()) -> Finding:
        """Return the alarm for this condition."""
        message, hint = _TEXTS[self]
        return Finding(self.value, Severity.ALARM, message, detail, hint, objects=objects)


_C = HealthCondition
_TEXTS = {
    _C.DCS_NOT_WRITABLE: (
        "the agent cannot write to etcd, which a failover requires",
        "Check `etcdctl alarm list`, `etcdctl endpoint health`, the network and the permissions of dcs.user. "
        "If most hosts are lost, see `holdfast failover --help`.",
    ),
    _C.HA_LOOP_STALLED: (
        "the agent's HA loop is stalled",
        "Check the storage and `journalctl -u holdfast-agent`. If it persists, run `systemctl restart holdfast-agent`.",
    ),
    _C.AGENT_UNREACHABLE: (
        "the agent does not answer",
        "On its host, run `systemctl status holdfast-agent` (or holdfast-witness). After a start, it waits for etcd.",
    ),
    _C.PEER_UNREACHABLE: ("the agent cannot reach all voters", "Check their agents and the network path to api.port."),
    _C.PROXY_UNAVAILABLE: ("the proxy is not fully available", "On its host, run `systemctl status holdfast-proxy`."),
    _C.WAL_RECEIVE_STALLED: (
        "the standby receives no WAL",
        "Check its walreceiver process, the walsender process on the primary and the network.",
    ),
    _C.WAL_RECEIVE_LAG: ("the standby receives WAL too slowly", "Check the network and the standby's WAL storage."),
    _C.WAL_UNVERIFIED: (
        "the node has restarted, and its WAL has not been verified against the other nodes",
        "Start the nodes that are down, and check that the standbys stream. A failover cannot rely on this node.",
    ),
    _C.STANDBY_AHEAD: (
        "a standby has WAL that the primary lacks",
        "If the primary's disk was restored from a snapshot, restart its agent's service. Otherwise run "
        "`holdfast node reinit` for the standby.",
    ),
    _C.REPLAY_PAUSED: (
        "WAL replay is paused",
        "Run `SELECT pg_wal_replay_resume()` on the standby, unless it is about to be "
        "restarted with the primary's parameters.",
    ),
    _C.REPLAY_DELAYED: ("WAL replay is delayed by recovery_min_apply_delay", "Reset the parameter and reload."),
    _C.REPLAY_CONFLICT: (
        "WAL replay is blocked by a recovery conflict",
        "End the long transactions on the standby, or lower max_standby_streaming_delay.",
    ),
    _C.REPLAY_STALLED: ("WAL replay is stalled", "Check the standby's startup process and storage."),
    _C.REPLAY_BACKLOG: (
        "the WAL replay backlog would delay a promotion",
        "Reduce the write load, or give the standby faster storage or fewer queries.",
    ),
    _C.ARCHIVER_FAILING: (
        "WAL archiving is failing",
        f"Correct archive_command or the archive; pg_wal grows until then. For its output, run {SERVER_LOG_COMMAND}.",
    ),
    _C.ARCHIVER_STALLED: (
        "WAL archiving makes no progress",
        "Check whether archive_command is empty, is not found or hangs. If it is only slow, raise "
        "timeouts.archive_stall_timeout_ms.",
    ),
    _C.PROCESS_STOPPED: (
        "a PostgreSQL process is stopped",
        "Run `kill -CONT PID` on that host, or detach the debugger.",
    ),
    _C.CONFIGURATION_INVALID: (
        "PostgreSQL cannot reload its configuration, which a failover requires",
        "Correct the file; `SELECT * FROM pg_file_settings` lists the errors.",
    ),
    _C.LOCALE_MISSING: (
        "a database refuses connections on this node, because its locale is not installed",
        "Install the locale, for example with `localedef`, and run `holdfast node restart NODE`.",
    ),
    _C.DISK_FULL: ("the disk is full", "Free space or enlarge the file system. Do not remove files from pg_wal."),
    _C.STORAGE_STALLED: ("writes to the data file system do not complete", "Check the storage and `journalctl -k`."),
    _C.CHECK_FAILED: ("could not check replication and archiving", f"On that host, run {SERVER_LOG_COMMAND}."),
    _C.SERVER_FAILING: (
        "the server does not do its job",
        "The server log has PostgreSQL's hint for this error. Run `holdfast check` to look for its cause.",
    ),
}

CANNOT_VOTE = frozenset({_C.DCS_NOT_WRITABLE, _C.HA_LOOP_STALLED})
"""Codes of the findings with which a voter can neither open an epoch nor join one."""
CANNOT_PARTICIPATE = CANNOT_VOTE | {
    _C.WAL_RECEIVE_STALLED,
    _C.REPLAY_STALLED,
    _C.PROCESS_STOPPED,
    _C.CONFIGURATION_INVALID,
    _C.DISK_FULL,
    _C.STORAGE_STALLED,
    _C.LOCALE_MISSING,
    _C.SERVER_FAILING,
    "tablespace_missing",
}
"""Codes with which a failover cannot rely on a standby. An election ends replay pauses and conflicts by itself."""
STALE_DATA = frozenset(
    {
        _C.WAL_RECEIVE_STALLED,
        _C.WAL_RECEIVE_LAG,
        _C.REPLAY_PAUSED,
        _C.REPLAY_DELAYED,
        _C.REPLAY_CONFLICT,
        _C.REPLAY_STALLED,
        _C.REPLAY_BACKLOG,
    }
)
"""Codes of the findings with which a standby does not keep up with the primary."""


def describe_unreachable_peers(names: Collection[str]) -> Finding:
    voters = tuple(sorted(names))
    return _C.PEER_UNREACHABLE.describe(f"No answer from {', '.join(voters)}.", voters)


def find_finding(report: NodeReport, conditions: Collection[str]) -> Finding | None:
    """Return the first finding in the report whose code is one of ``conditions``."""
    return next((finding for finding in report.findings if finding.code in conditions), None)


def is_receiving(report: NodeReport) -> bool:
    """Return whether WAL reaches a standby; pg_stat_wal_receiver shows a frozen connection as streaming."""
    return report.streaming and find_finding(report, {_C.WAL_RECEIVE_STALLED}) is None


class _Progress:
    """Recent samples of a WAL position and of the position that it has to reach."""

    def __init__(self, window_ms: int) -> None:
        self._window_ms = window_ms
        self._samples: deque[tuple[int, int, int]] = deque()

    def reset(self) -> None:
        self._samples.clear()

    def estimate_catch_up_ms(self, now_ms: int, lsn: int, target_lsn: int) -> float:
        """Add a sample and return the time needed to reach the target at the recent rate.

        The result is 0 unless the position has had work for the whole window: only then is the rate its best.
        """
        samples = self._samples
        if samples and lsn < samples[-1][1]:  # restarted
            samples.clear()
        samples.append((now_ms, lsn, target_lsn))
        while len(samples) > 1 and now_ms - samples[1][0] >= self._window_ms:
            samples.popleft()
        start_ms, start_lsn, start_target_lsn = samples[0]
        if now_ms - start_ms < self._window_ms or lsn >= start_target_lsn:
            return 0
        return (target_lsn - lsn) * (now_ms - start_ms) / (lsn - start_lsn) if lsn > start_lsn else math.inf

    @property
    def target_moved(self) -> bool:
        return self._samples[0][2] != self._samples[-1][2]


class HealthChecks:
    """The checks of one voter and the history that they need. Call each at regular intervals."""

    def __init__(self, timeouts: Timeouts, thresholds: Thresholds) -> None:
        self._timeouts = timeouts
        self._thresholds = thresholds
        self._slowdown = 1
        self._since: dict[str, tuple[object, float]] = {}
        self._receipt = _Progress(timeouts.health_stall_timeout_ms)
        self._replay = _Progress(timeouts.health_stall_timeout_ms)

    @property
    def has_pending_condition(self) -> bool:
        """True if the last check of the DCS or the server has found a condition that is an alarm if it persists."""
        keys = "dcs", "sampling", "stopped", "configuration", "archiver"
        return any(self._since[key][0] for key in keys if key in self._since)

    def _persists(self, key: str, state: object, now_ms: int, limit_ms: int | None = None) -> bool:
        """Record ``state`` and return whether it has been true and unchanged for ``limit_ms``."""
        if key not in self._since or self._since[key][0] != state:
            self._since[key] = state, now_ms
        limit_ms = self._slowdown * (limit_ms or self._timeouts.health_stall_timeout_ms)
        if not state or now_ms - self._since[key][1] < limit_ms:
            return False
        self._since[key] = state, -math.inf  # a limit that grows with the load must not clear the alarm
        return True

    def check_dcs(self, now_ms: int, error: str | None) -> Iterator[Finding]:
        """Evaluate the result of a write probe. Failures during an etcd leader election are ignored."""
        if self._persists("dcs", error is not None, now_ms, self._timeouts.health_stall_timeout_ms // 2):
            yield _C.DCS_NOT_WRITABLE.describe(f"{error}.")

    def check_agent(self, now_ms: int, o: Observation, health: NodeHealth) -> Iterator[Finding]:
        """Evaluate the HA loop, given its latest observation, the connections to the other voters, and the disks."""
        self._slowdown = max(o.slowdown, health.slowdown)
        if self._persists("loop", o.now_ms, now_ms):
            yield _C.HA_LOOP_STALLED.describe()
        voters = o.cluster_state.voters if o.cluster_state is not None else ()
        unreachable = [
            name
            for name, peer in sorted(o.peers.items())
            if name in voters and self._persists(f"peer {name}", peer.responded_ms or "never", now_ms)
        ]
        if unreachable:
            yield describe_unreachable_peers(unreachable)
        committed = o.cluster_state.committed if o.cluster_state is not None else None
        is_needed = committed is not None and o.member in (committed.leader, *committed.quorum.members)
        if self._persists("unverified", is_needed and not o.is_wal_verified, now_ms):
            yield _C.WAL_UNVERIFIED.describe()
        if o.standbys_ahead:
            yield _C.STANDBY_AHEAD.describe(f"Ahead: {', '.join(o.standbys_ahead)}.")
        for name, space in (("data", health.data_space), ("WAL", health.wal_space)):
            if space is not None and space.free_bytes < self._thresholds.disk_full_bytes:
                detail = f"The {name} file system has {space.free_bytes:,} bytes free."
                yield _C.DISK_FULL.describe(detail, (name.lower(),))
                break
        if (health.storage_probe_pending_ms or 0) >= health.slowdown * self._timeouts.health_stall_timeout_ms:
            yield _C.STORAGE_STALLED.describe()

    def check_sampling(self, now_ms: int, error: str | None) -> Iterator[Finding]:
        """Evaluate an attempt to sample the server: a server that cannot be checked is not known to be healthy."""
        if self._persists("sampling", error is not None, now_ms):
            yield _C.CHECK_FAILED.describe(f"{error}.")

    def check_server(self, now_ms: int, o: Observation, sample: ServerSample) -> Iterator[Finding]:
        """Evaluate a sample of the local server; pass an empty one while the server is not running."""
        yield from _quote_log(self._check_receipt(now_ms, o, sample.recovery), sample.receiver_error)
        yield from self._check_replay(now_ms, sample.recovery)
        yield from _quote_log(self._check_archiver(now_ms, sample.archiver), sample.archiver_error)
        if self._persists("stopped", bool(sample.stopped_processes), now_ms):
            processes = ", ".join(f"{kind} (PID {pid})" for kind, pid in sample.stopped_processes)
            yield _C.PROCESS_STOPPED.describe(f"Stopped: {processes}.")
        if self._persists("configuration", sample.configuration_error is not None, now_ms):
            yield _C.CONFIGURATION_INVALID.describe(f"{sample.configuration_error}.")
        if sample.missing_locales:
            yield _C.LOCALE_MISSING.describe(f"Missing: {', '.join(sample.missing_locales)}.")
        if sample.changed_collations:  # not an alarm, because an upgrade of the operating system passes through this
            yield Finding(
                "collation_version_mismatch",
                Severity.WARNING,
                "the host's collation library has another version, so indexes on text can return wrong results",
                f"Databases: {format_names(sample.changed_collations)}.",
                "Give all nodes the same version, then run REINDEX and ALTER DATABASE ... REFRESH COLLATION VERSION.",
            )

    def _check_receipt(self, now_ms: int, o: Observation, recovery: RecoveryState | None) -> Iterator[Finding]:
        # The primary's heartbeat rows advance its LSN on an idle cluster too.
        primary_lsn = _get_primary_lsn(o)
        if recovery is None or primary_lsn is None or o.cluster_state is None:
            self._receipt.reset()
            return
        catch_up_ms = self._receipt.estimate_catch_up_ms(now_ms, recovery.received_lsn, primary_lsn)
        lag_bytes = primary_lsn - recovery.received_lsn
        has_primary = o.cluster_state.leader is not None
        is_limited = has_primary and is_async(o.cluster_state.committed.quorum)
        ineligible = is_limited and lag_bytes > o.policy.max_failover_lag_bytes
        detail = f"It is {lag_bytes:,} bytes behind the {'primary' if has_primary else 'relay'}."
        if catch_up_ms == math.inf:
            yield _C.WAL_RECEIVE_STALLED.describe(detail)
        elif catch_up_ms > (0 if ineligible else self._timeouts.max_catch_up_ms):
            yield _C.WAL_RECEIVE_LAG.describe(detail)

    def _check_replay(self, now_ms: int, recovery: RecoveryState | None) -> Iterator[Finding]:
        if recovery is None:
            self._replay.reset()
            self._since.pop("replay", None)
            return
        catch_up_ms = self._replay.estimate_catch_up_ms(now_ms, recovery.replayed_lsn, recovery.received_lsn)
        detail = f"{recovery.received_lsn - recovery.replayed_lsn:,} bytes of WAL are received but not replayed."
        # PostgreSQL lets a query delay replay for 30 s by default, which is no fault.
        is_lasting = self._persists("replay", catch_up_ms > 0, now_ms, self._timeouts.max_catch_up_ms)
        if recovery.paused:
            yield _C.REPLAY_PAUSED.describe(detail)
        elif recovery.apply_delay_ms:
            yield _C.REPLAY_DELAYED.describe(detail)
        elif catch_up_ms and recovery.has_conflict:
            if is_lasting:
                yield _C.REPLAY_CONFLICT.describe(detail)
        elif recovery.awaits_wal and not self._replay.target_moved:
            return  # the received WAL ends in the middle of a record
        elif catch_up_ms == math.inf:
            yield _C.REPLAY_STALLED.describe(detail)
        elif catch_up_ms > self._timeouts.max_catch_up_ms:
            yield _C.REPLAY_BACKLOG.describe(f"{detail} Replay would take about {catch_up_ms / 1000:.0f} s.")

    def _check_archiver(self, now_ms: int, archiver: ArchiverState | None) -> Iterator[Finding]:
        position = archiver and (archiver.oldest_file, archiver.archived_count)
        limit_ms = (
            self._timeouts.health_stall_timeout_ms
            if archiver and archiver.failed
            else self._timeouts.archive_stall_timeout_ms
        )
        if self._persists("archiver", position, now_ms, limit_ms) and archiver is not None:
            condition = _C.ARCHIVER_FAILING if archiver.failed else _C.ARCHIVER_STALLED
            yield condition.describe(f"Files waiting: {archiver.ready_files:,}; the oldest is {archiver.oldest_file}.")


def _quote_log(findings: Iterator[Finding], error: str | None) -> Iterator[Finding]:
    for finding in findings:
        yield finding if error is None else replace(finding, detail=f"{finding.detail} Last logged error: {error}.")


def measure_replay_lag_bytes(o: Observation, own: NodeReport) -> int | None:
    """Return how much of the primary's WAL the standby that reports ``own`` has not replayed, or None if unknown."""
    state = o.cluster_state
    if state is None or own.replay_lsn is None:
        return None
    upstream = own
    if state.upstream_node != o.node:
        peer = o.peers.get(state.upstream_node or "")
        if peer is None or peer.report is None or not peer.last_poll_succeeded:
            return None
        upstream = peer.report
    if upstream.position is None:
        return None
    lag_bytes = max(0, upstream.position.lsn - own.replay_lsn)  # the standby's sample can be the newer one
    if state.relay is None:
        return lag_bytes
    if upstream.region is None or upstream.region.lag_bytes is None:
        return None
    return lag_bytes + upstream.region.lag_bytes


def _get_primary_lsn(o: Observation) -> int | None:
    """Return the end of WAL of the primary or, in a standby region, the WAL that the relay can send."""
    state = o.cluster_state
    peer = o.peers.get(state.upstream_node or "") if state is not None else None
    if state is None or peer is None or (report := peer.report) is None or report.position is None:
        return None
    if state.relay is not None:
        return report.replay_lsn if report.streaming else None
    return report.position.lsn if report.status is ServerStatus.PRIMARY else None
