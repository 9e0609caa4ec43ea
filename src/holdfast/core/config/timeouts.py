"""Timeouts and intervals. Fields are settings; class variables are constants that cannot be configured."""

from dataclasses import dataclass
from typing import ClassVar, Self

from pydantic import BaseModel, ConfigDict, Field, model_validator

from holdfast.core.config.extension import Extensible, add_fields
from holdfast.core.config.removed_settings import drop_removed_settings

MAX_LEASE_MS = 120_000

COMMAND_REQUEST_TIMEOUT_S = 2.0
"""Time after which a command waits for an agent or for etcd only if there is other evidence that it is alive."""
STATUS_WAIT_S = 15.0
"""Time after which a view of the status no longer extends the timeout of a request to a live agent or proxy."""
COMMAND_DCS_TIMEOUT_MS = 10_000
"""Timeout of a request to etcd without which a command fails."""
HTTP_KEEPALIVE_S = 75.0
"""Idle time after which an authenticated HTTP connection is closed; longer than clients keep theirs (15 s)."""
CLIENT_PORT_TIMEOUT_S = 4.0
"""Time in which a host's kernel must accept a connection to a proxy. It allows for two retransmissions."""
LOST_PROXY_S = 40.0
"""Time without a read lease, a report or a new statement after which a proxy's sessions are ended."""
HUNG_PROCESS_S = 60
"""Time for which an event loop may stall, or an etcd member not respond, before the process is restarted."""
QUORUM_WAIT_MS = 500
"""Time after which an agent answers a request for the quorum LSN although the quorum is still behind."""
COLLECTOR_SECTION_TIMEOUT_S = 60.0
"""Longer than a collector's waits for any one hung source, so that the data of the others is not discarded."""
CANARY_PERIOD_MS = 1000
"""Length of the periods in which the canary and the unchanged standbys are compared."""
REGION_ARCHIVE_TIMEOUT_MS = 30_000
"""Time without progress for which a relay replays the archive before a promotion. A dead stream takes 5 s to end."""


@add_fields(lambda feature: feature.timeouts)
class Timeouts(Extensible):
    """``[timeouts]``: timeouts and intervals. Use the same values on all processes of a cluster."""

    heartbeat_interval_ms: int = Field(500, ge=50, le=5000)
    """Interval between polls of each peer, and between heartbeat commits on the primary."""
    unreachable_timeout_ms: int = Field(1500, ge=300, le=60_000)
    """Time without a response on any path after which the primary is unreachable; three heartbeats by default."""
    hang_timeout_ms: int = Field(3000, ge=500, le=120_000)
    """Time without a commit or a new connection after which a reachable primary is considered hung."""
    confirmed_hang_timeout_ms: int = Field(1500, ge=500, le=120_000)
    """Replaces `hang_timeout_ms` if a commit is waiting and no PostgreSQL process uses any CPU."""
    storage_stall_timeout_ms: int = Field(3000, ge=500, le=120_000)
    """Time without a commit, while disk writes are blocked, after which the primary's storage is considered stalled."""
    confirmed_storage_stall_timeout_ms: int = Field(1500, ge=500, le=120_000)
    """Replaces `storage_stall_timeout_ms` if the agent's probe is also blocked and the device completes no write."""
    health_stall_timeout_ms: int = Field(6000, ge=1000, le=600_000)
    """Time without progress (WAL receipt, replay, the HA loop, a peer) before a health check raises an alarm; half of
    it for etcd. A recovery conflict has `max_catch_up_ms` in addition."""
    max_catch_up_ms: int = Field(30_000, ge=1000, le=86_400_000)
    """A standby that would need longer to receive or replay its WAL backlog raises an alarm. With the default of
    `hold_timeout_ms`, held statements would fail before its promotion completes."""
    max_region_lag_ms: int = Field(10_000, ge=100, le=86_400_000)
    """Lag of a standby region above which both regions raise the warning `region_lag`."""
    archive_stall_timeout_ms: int = Field(10_000, ge=1000, le=86_400_000)
    """Time that the archiver may spend on one WAL segment before a health check raises an alarm."""
    peer_timeout_ms: int = Field(400, ge=20, le=10_000)
    """Timeout of one request to another agent; at most `heartbeat_interval_ms`. Retries get up to 8 times as long."""
    election_grace_ms: int = Field(150, ge=0, le=5000)
    """Time that an election with enough participants waits for more, which may have more WAL."""
    leader_restart_grace_ms: int = Field(2000, ge=0, le=60_000)
    """Time that the standbys have to elect a new primary before a crashed primary is restarted or chosen again."""
    election_timeout_ms: int = Field(3000, ge=200, le=120_000)
    """Time without progress after which an election is restarted in a new epoch; doubled for each restart."""
    promotion_timeout_ms: int = Field(5000, ge=500, le=300_000)
    """Time without progress of WAL replay or barrier replication after which a promotion is abandoned."""
    discard_wal_grace_ms: int = Field(3000, ge=0, le=600_000)
    """Time that a new primary waits for a synchronous standby before nodes with divergent WAL are rewound to serve as
    one.
    """
    failover_cooldown_ms: int = Field(3000, ge=0, le=600_000)
    """Time after a failover, or after the end of a pause, in which votes start no failover."""
    standby_removal_timeout_ms: int = Field(5000, ge=500, le=600_000)
    """Time without streaming after which a standby is removed from `synchronous_standby_names`."""
    read_lease_ms: int = Field(1000, ge=200, le=60_000)
    """Time after the last quorum commit during which a proxy without etcd may return the primary's results.

    A candidate waits for its own value, so it must be equal on all nodes.
    """
    proxy_lease_s: int = Field(2, ge=1, le=60)
    """TTL of a proxy's etcd lease. A new primary waits this long for an unresponsive proxy. The proxy on the
    primary's host uses 1 s while etcd responds quickly."""
    leader_lease_ms: int = Field(3000, ge=500, le=MAX_LEASE_MS)
    """Duration of the primary's lease under asynchronous replication. A failover waits until it expires."""
    switchover_drain_timeout_ms: int = Field(1000, ge=0, le=60_000)
    """Time that the remaining transactions, such as those of direct connections, have before the primary stops for a
    switchover. The drain, which the policy's `drain_timeout_s` limits, precedes it."""
    switchover_stop_timeout_ms: int = Field(5000, ge=100, le=600_000)
    """Time that the primary's fast shutdown in a switchover may go without progress before PostgreSQL is killed.
    Progress extends the shutdown to at most half of `hold_timeout_ms`."""
    shutdown_switchover_timeout_ms: int = Field(60_000, ge=0, le=600_000)
    """Time for the switchover, including its checkpoint, after the primary's agent has received SIGTERM. With 0, the
    agent stops the primary without a switchover."""
    start_timeout_ms: int = Field(60_000, ge=1000, le=3_600_000)
    """Time that a starting server may go without recovery progress before it must accept connections. A rewound
    standby is then cloned."""
    agent_statement_timeout_ms: int = Field(2000, ge=50, le=60_000)
    """Timeout of one statement of the agent on its local server."""
    rewind_checkpoint_timeout_ms: int = Field(300_000, ge=1000, le=3_600_000)
    """Time for the source server of `pg_rewind` to complete a fast checkpoint."""
    rejoin_timeout_ms: int = Field(20_000, ge=1000, le=600_000)
    """Time for a standby to start, stream or replay before it is restarted or, if that did not help, cloned."""
    probe_timeout_ms: int = Field(1000, ge=50, le=60_000)
    """Timeout of a query on each voter's persistent connection to the primary."""
    stop_timeout_ms: int = Field(10_000, ge=100, le=600_000)
    """Time for a fast shutdown outside a switchover before PostgreSQL is killed. When the agent itself stops, the time
    counts only while the shutdown checkpoint makes no progress, for up to five minutes."""
    dcs_request_timeout_ms: int = Field(2000, ge=50, le=60_000)
    """Timeout of one request to an etcd endpoint. Retries get up to 4 times as long."""
    dcs_hedge_delay_ms: int = Field(300, ge=20, le=10_000)
    """Time to wait for an etcd endpoint before also sending a read to the next one."""
    dcs_watch_timeout_ms: int = Field(1500, ge=200, le=60_000)
    """Time without an event or progress notification after which an etcd watch moves to another endpoint."""
    node_lease_s: int = Field(5, ge=1, le=300)
    """TTL of a node's record in etcd. Proxies stop routing reads to the node when it expires."""
    hold_timeout_ms: int = Field(30_000, ge=0, le=600_000)
    """Time that the proxy holds a statement while no server is available; it then fails with SQLSTATE 57P03."""
    throttle_wait_timeout_ms: int = Field(120_000, ge=1, le=86_400_000)
    """Time after which a throttled statement is rejected; the default of PgBouncer's query_wait_timeout."""
    server_connect_timeout_ms: int = Field(1000, ge=50, le=60_000)
    """Time for the first attempt of the proxy to log in to a server; doubled after each timeout, up to 16 times. A
    primary that has begun to respond gets longer."""

    storage_probe_interval_ms: ClassVar[int] = 500
    """Interval between the agent's fsync probes of the data file system."""
    slow_connect_threshold_ms: ClassVar[int] = 500
    """Connection time above which the primary is reported as overloaded. This never causes a failover."""
    slow_commit_threshold_ms: ClassVar[int] = 500
    """Local commit time above which the primary is reported as overloaded."""
    loop_interval_ms: ClassVar[int] = 250
    """Interval of the HA loop outside a failover; longer on an idle cluster. Events wake the agent immediately."""
    busy_loop_interval_ms: ClassVar[int] = 10
    """Interval of the HA loop during a failover or switchover."""
    walreceiver_exit_timeout_ms: ClassVar[int] = 100
    """Time after a reload at which a remaining walreceiver gets SIGTERM. It never exits while replay is paused."""
    max_phase_backoff_ms: ClassVar[int] = 60_000
    """Upper limit of the doubled election and promotion timeouts."""
    quorum_reload_wait_ms: ClassVar[int] = 100
    """Time to wait for walsenders to apply new `synchronous_standby_names` before the HA loop continues."""
    switchover_notice_ms: ClassVar[int] = 500
    """Time between announcing a switchover and holding statements, in which proxies close idle server connections."""
    probe_interval_ms: ClassVar[int] = 1000
    """Interval at which each voter opens a test connection to the primary, unless the cluster is idle."""
    durability_check_interval_ms: ClassVar[int] = 1000
    """Interval at which an agent checks the settings that affect durability."""
    catalog_idle_timeout_ms: ClassVar[int] = 1000
    """Time without a request for a catalog's version after which the agent leaves that database."""
    catalog_session_ms: ClassVar[int] = 30_000
    """Age at which the agent replaces that session, so that the transaction that locks its database stays short."""
    catalog_release_ms: ClassVar[int] = 2000
    """Time for which the agent stays out of a database whose sessions a client is about to end or wait for."""
    catalog_exit_timeout_ms: ClassVar[int] = 300
    """Time for the agent's backend to exit before such a client's statement runs."""
    catalog_refusal_ms: ClassVar[int] = 10_000
    """Time for which the agent leaves a catalog to the proxies once it has found a reason to, such as its size."""
    limit_check_interval_ms: ClassVar[int] = 500
    """Interval at which agents and proxies enforce the time and resource limits of traffic classes."""
    cancel_grace_ms: ClassVar[int] = 3000
    """Time for a statement cancelled by a class limit to end before its session is terminated."""
    slot_check_interval_ms: ClassVar[int] = 2000
    """Interval at which replication slots are checked and, on standbys, advanced."""
    min_retry_delay_ms: ClassVar[int] = 250
    """Delay before a failed action is retried; doubled for each consecutive failure."""
    max_retry_delay_ms: ClassVar[int] = 10_000
    """Upper limit of the retry delay."""
    fence_timeout_ms: ClassVar[int] = 1000
    """Time for an immediate shutdown before PostgreSQL is killed."""
    long_proxy_lease_factor: ClassVar[int] = 4
    """Multiple of `proxy_lease_s` that a proxy requests while its lease keeps lapsing."""
    short_proxy_lease_s: ClassVar[int] = 1
    """Replaces `proxy_lease_s` on the primary's host. etcd deletes a key up to 0.5 s late, so the lease of a lost proxy
    ends within `unreachable_timeout_ms`."""
    slow_renewal_period_s: ClassVar[int] = 5
    """Time after a slow renewal for which that proxy uses `proxy_lease_s`."""
    replication_stall_timeout_ms: ClassVar[int] = 3000
    """Time that a heartbeat commit may wait for synchronous standbys before replication is reported as stalled."""
    switchover_quiet_period_ms: ClassVar[int] = 20
    """Idle time before the primary stops for a switchover, because a proxy may start holding late."""
    remote_hold_margin_ms: ClassVar[int] = 60
    """Time for the other region's proxies to start holding, after its relay has confirmed a switchover."""
    repair_memory_ms: ClassVar[int] = 86_400_000
    """Time for which a server must work before its earlier repairs no longer restrict the next."""
    test_login_timeout_ms: ClassVar[int] = 600_000
    """Time after which a test login is repeated that has got no answer, or has crashed the server."""
    stable_streaming_ms: ClassVar[int] = 3000
    """Time after which a standby that streams, but has received no WAL, counts as rejoined."""
    shutdown_dcs_timeout_ms: ClassVar[int] = 10_000
    """Time for which the switchover after SIGTERM waits for etcd, which may be electing a leader."""
    max_stop_ms: ClassVar[int] = 300_000
    """Time after which a shutdown is ended by a kill although its checkpoint still makes progress."""
    short_checkpoint_ms: ClassVar[int] = 500
    """Duration below which the checkpoint before a switchover is not repeated."""
    spare_segment_release_delay_ms: ClassVar[int] = 2000
    """Time after a promotion begins at which the space of its unused WAL segments is freed."""
    max_switchover_delay_ms: ClassVar[int] = 600_000
    """Delay after which a scheduled switchover that could not start is cancelled."""
    postmaster_listen_timeout_ms: ClassVar[int] = 10_000
    """Time for a new postmaster to open its sockets."""
    reload_timeout_ms: ClassVar[int] = 2000
    """Time for a reload to take effect in new sessions (3 ms on an idle server)."""
    commit_lookup_timeout_ms: ClassVar[int] = 8000
    """Time to search up to 256 MB of WAL for commit tokens, while clients wait."""
    kill_timeout_ms: ClassVar[int] = 20_000
    """Time to wait for killed processes to exit. A process in uninterruptible sleep may never do so."""
    log_prune_interval_ms: ClassVar[int] = 60_000
    """Interval between removals of old server log files."""
    subscription_check_interval_ms: ClassVar[int] = 100
    """Interval at which the primary's agent checks the subscriptions while one is enabled."""
    subscription_stall_timeout_ms: ClassVar[int] = 1000
    """Time for which the quorum may lack a subscription's commit before feedback to the publishers is suspended."""
    apply_restart_interval_ms: ClassVar[int] = 2000
    """Lifetime of an apply worker that is ahead of the quorum; below half of the publisher's wal_sender_timeout."""
    idle_check_interval_ms: ClassVar[int] = 5000
    """Interval of the checks that failure detection does not need, while the cluster is idle."""
    max_idle_loop_interval_ms: ClassVar[int] = 1000
    """Longest interval of the HA loop, and of the measurement of CPU waits, while the cluster is idle."""
    idle_login_interval_ms: ClassVar[int] = 10_000
    """Interval between a standby's test logins to the primary while the cluster is idle."""
    role_check_interval_ms: ClassVar[int] = 1000
    """Interval at which the primary's agent checks the passwords of Holdfast's roles."""
    policy_copy_interval_ms: ClassVar[int] = 1000
    config_check_timeout_ms: ClassVar[int] = 30_000
    """Time for the trial start that validates a PostgreSQL configuration."""
    agent_restart_lease_ms: ClassVar[int] = 30_000
    """Duration of the leader lease with which an asynchronous primary bridges a planned restart of its agent."""
    config_status_interval_ms: ClassVar[int] = 10_000
    """Interval between checks for a pending restart that was caused outside Holdfast."""
    firewall_renewal_interval_ms: ClassVar[int] = 10_000
    """Interval at which an isolated node installs its table again, since a restart of holdfast-helper removes it."""
    walsender_idle_timeout_ms: ClassVar[int] = 1500
    """Idle time after which a walsender is terminated to free its slot, if its standby reports that it is not
    streaming.

    A live walreceiver replies every second.
    """
    walsender_kill_timeout_ms: ClassVar[int] = 1500
    """Time for that walsender to exit while commits are blocked; it is then killed, which crashes the server."""
    event_flush_delay_ms: ClassVar[int] = 250
    """Idle time after which buffered events are written, so that they do not slow the DCS during a failover."""
    max_event_flush_delay_ms: ClassVar[int] = 1000
    """Longest time for which an event is buffered."""
    dcs_wait_log_interval_ms: ClassVar[int] = 10_000
    """Interval at which a starting process logs why it is still waiting for etcd."""
    dcs_member_refresh_interval_ms: ClassVar[int] = 3000
    """Interval at which a process with ``dcs.managed`` reads etcd's member list after a change of any key."""
    dcs_leader_check_interval_ms: ClassVar[int] = 2000
    """Interval at which the primary's agent checks whether etcd's leader is on its host."""
    manual_failover_grace_ms: ClassVar[int] = 10_000
    """Time for which an agent, an etcd member or etcd's quorum must be absent before a command proceeds without it."""
    dcs_retry_interval_ms: ClassVar[int] = 100
    """Delay between attempts to resume a watch while all endpoints refuse it."""
    lease_margin_ms: ClassVar[int] = 500
    """Time before lease expiry at which a primary that could not renew is killed. A kill takes about 50 ms."""

    @model_validator(mode="before")
    @classmethod
    def _ignore_removed_settings(cls, values: object) -> object:
        return drop_removed_settings("timeouts", values)

    @model_validator(mode="after")
    def _validate_ratios(self) -> Self:
        for longer, shorter, factor, reason in _MIN_RATIOS:
            at_least = factor * getattr(self, shorter)
            if getattr(self, longer) < at_least:
                times = "" if factor == 1 else f"{factor} times "
                raise ValueError(
                    f"timeouts.{longer} = {getattr(self, longer)} must be at least {times}timeouts.{shorter} = "
                    f"{getattr(self, shorter)}: {reason}"
                )
        return self


_MIN_RATIOS = (
    ("unreachable_timeout_ms", "heartbeat_interval_ms", 2, "otherwise one lost response could cause a failover"),
    ("heartbeat_interval_ms", "peer_timeout_ms", 1, "otherwise polls of an unresponsive peer accumulate"),
    ("unreachable_timeout_ms", "probe_timeout_ms", 1, "otherwise a hanging probe delays the next one"),
    ("storage_stall_timeout_ms", "confirmed_storage_stall_timeout_ms", 1, "a confirmed stall must be detected first"),
)


class CommandTimeouts(BaseModel):
    """Timeouts of the commands; not part of the cluster's configuration."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    local_start_timeout_ms: int = Field(120_000, ge=1000, le=3_600_000)
    """Time without progress of any node after which the cluster must accept writes."""
    local_outcome_timeout_ms: int = Field(20_000, ge=1000, le=600_000)
    """Timeout of `holdfast incident outcome`."""
    local_poll_interval_ms: int = Field(50, ge=5, le=5000)
    local_watch_interval_ms: int = Field(500, ge=50, le=60_000)
    """Refresh interval of `holdfast status --watch`."""


class WorkerTimeouts:
    """Internal timeouts of a proxy with several workers; not configurable."""

    heartbeat_interval_s = 0.2
    takeover_s = 1.0
    """Age of a worker's heartbeat at which the other workers also accept its new clients."""
    unresponsive_s = 5.0
    """Age at which the worker is reported, and time for which a SHOW command waits for it. It is never terminated."""
    status_grace_s = 0.3
    """Time for which an HTTP request waits for the other workers after the first has answered."""
    restart_interval_s = 1.0
    """Shortest time between two starts of the same worker."""
    exit_s = 60.0
    """Time after ``proxy.shutdown_timeout_s`` at which a worker is killed, because it blocks the service's restart."""
    share_interval_s = 0.025
    """Pause between a worker's checks of whether its shares of the limits are sufficient."""
    min_share_interval_s = 0.002
    """The same while a share is being passed to another worker."""
    min_queue_timeout_ms = 250
    """Time for which a statement can wait for a share, even if its class allows no queueing."""


class RehearsalTimeouts:
    """Timing of the rehearsals of agents, witnesses and proxies; not configurable."""

    plan_interval_ms: ClassVar[int] = 5000
    """Pause between searches for rehearsals that are due. An idle agent wakes at this interval anyway."""
    first_delay_ms: ClassVar[int] = 2000
    """Minimum delay after a change of the target, so that rehearsals do not compete with a failover."""
    interval_ms: ClassVar[int] = 22_500
    """Minimum interval of a rehearsal that succeeds. The next search follows after 25 s."""
    thorough_interval_ms: ClassVar[int] = 300_000
    """Interval of the expensive steps, whose results rarely change alone."""
    retry_interval_ms: ClassVar[int] = 1500
    """Interval of a rehearsal that fails."""
    report_delay_ms: ClassVar[int] = 7000
    """Time for which all attempts must fail; longer than a restart of a process or an election in etcd."""
    slow_attempt_ms: ClassVar[int] = 1500
    """Duration of an attempt after which the port itself is tested."""
    connect_timeout_ms: ClassVar[int] = 2500
    """Time for that test, which allows for one lost packet."""
    response_timeout_ms: ClassVar[int] = 25_000
    """Time for a process whose port accepts connections to respond."""


class ProxyTimeouts:
    """Internal timeouts of the proxy; not configurable."""

    min_reconnect_delay_ms: ClassVar[int] = 10
    """First delay after a refused server connection; doubled each time, and cut short by a cluster state change."""
    span_flush_timeout_ms: ClassVar[int] = 1000
    """Time for which a proxy that stops waits for the OpenTelemetry collector to accept the remaining spans."""
    first_commit_wait_ms: ClassVar[int] = 10_000
    """Time after a change of primary at which the outage is reported although no client has committed again."""
    opt_out_retention_ms: ClassVar[int] = 600_000
    """Time for which a session that lowered synchronous_commit is reported after it was last seen."""
    commit_verification_threshold_ms: ClassVar[int] = 50
    """A commit that may have waited this long for its standbys is verified, in case the wait was cancelled."""
    commit_verification_interval_ms: ClassVar[int] = 10
    """Pause between requests for the primary's replication progress; bounds the load on its agent."""
    commit_verification_timeout_ms: ClassVar[int] = 500
    """Timeout of one such request, and so the longest delay that a frozen agent adds to an ordinary commit."""
    cancel_sample_interval_ms: ClassVar[int] = 50
    """Pause between samples of a backend whose cancel request could interrupt synchronous replication."""
    cancel_sample_timeout_ms: ClassVar[int] = 1000
    """Time for the agent to supply such a sample, after which the proxy asks the server itself."""
    peer_request_timeout_ms: ClassVar[int] = 10_000
    """Time for another proxy process to look up cancel keys or to release server connections."""
    peer_lookup_interval_ms: ClassVar[int] = 10
    """Shortest average interval between the lookups of cancel keys that a process sends to all others together."""
    reclaim_idle_ms: ClassVar[int] = 200
    """Time for which a pool must not need a connection to give it up when the server is full."""
    reclaim_timeout_ms: ClassVar[int] = 2000
    """Time for which a refused login waits for pools to release connections, and a pool does not take them back."""
    quorum_lsn_interval_ms: ClassVar[int] = 3
    """Shortest interval between requests for the quorum LSN; bounds the load on the primary's agent."""
    relay_quorum_lsn_interval_ms: ClassVar[int] = 20
    """The same for the other region's relay, where each delivery also costs a flush on every node."""
    quorum_lsn_timeout_ms: ClassVar[int] = 2000
    """Timeout of one such request, which includes `QUORUM_WAIT_MS`."""
    replication_keepalive_interval_ms: ClassVar[int] = 1000
    """Interval between the proxy's own keepalive messages to a streaming replication client."""
    token_lsn_interval_ms: ClassVar[int] = 3_000
    """Interval at which a proxy with clients reads the WAL position from which its next commit would be looked up."""
    outcome_request_timeout_ms: ClassVar[int] = 30_000
    """Timeout of a request for the outcome of tracked commits. A retry makes a slow agent read the WAL again."""
    activity_interval_ms: ClassVar[int] = 400
    """Interval at which a proxy with traffic samples the load of its servers."""
    unused_activity_interval_ms: ClassVar[int] = 1900
    """The same while none of its transactions is running at those times. An agent keeps a report for longer."""
    saturated_activity_interval_ms: ClassVar[int] = 150
    """The same while something is throttled, or expensive statements saturate a server."""
    burst_activity_interval_ms: ClassVar[int] = 20
    """The same while the excess of a burst waits."""
    burst_wait_timeout_ms: ClassVar[int] = 1000
    """Time after which a burst window is reviewed. After five without a measurement, the excess is sent."""
    activity_timeout_ms: ClassVar[int] = 10_000
    """Time without such a sample after which the limits that depend on samples are lifted."""
    throttled_idle_timeout_ms: ClassVar[int] = 1000
    """Wait after which a throttled transaction that has only begun gives up its connection in session pooling."""
    interrupt_timeout_ms: ClassVar[int] = 30_000
    """Time for a saturated server to cancel a read that is to be queued again."""
    max_reconnect_delay_ms: ClassVar[int] = 200
    reconnect_range_s: ClassVar[tuple[float, float]] = (min_reconnect_delay_ms / 1000, max_reconnect_delay_ms / 1000)
    server_probe_interval_ms: ClassVar[int] = 500
    """Interval between probes of failed servers that receive no client traffic."""
    move_timeout_ms: ClassVar[int] = 10_000
    """Time for every proxy to prepare or complete a move to another cluster."""
    move_report_interval_ms: ClassVar[int] = 1000
    """Interval at which a proxy lists its pinned sessions, or retries its preparation, while a move is prepared."""
    client_login_timeout_ms: ClassVar[int] = 60_000
    """Equivalent of PostgreSQL's authentication_timeout."""
    session_restore_timeout_ms: ClassVar[int] = 5000
    """Time to restore a session's parameters and prepared statements on a standby."""
    max_retryable_read_ms: ClassVar[int] = 5000
    """Longest-running read that is retried after its server is lost; a longer one may have caused the crash."""
    crash_report_wait_ms: ClassVar[int] = 500
    """Time for an agent to attribute a crash to a backend, before its read is retried without a failover."""
    max_replay_execution_ms: ClassVar[int] = 5000
    """Longest execution time of a transaction that is replayed, and of its replay."""
    closed_client_grace_ms: ClassVar[int] = 100
    """Time from a request in which it proceeds although its client has closed the connection without waiting."""
    closed_client_probe_interval_ms: ClassVar[int] = 1000
    """Pause between the checks whether a client that has ended its input still receives."""
    lost_client_timeout_ms: ClassVar[int] = 9000
    """Time in which a client's host must answer after a replay. Otherwise the transaction is rolled back."""
    effect_cache_ms: ClassVar[int] = 2000
    """Time for which the sessions that one failure has interrupted share their reads of the catalog."""
    tcp_connect_timeout_ms: ClassVar[int] = 2000
    """Limit of the TCP handshake with a server, if the timeout of the login is longer."""
    dead_peer_timeout_ms: ClassVar[int] = 5000
    """Time without a TCP acknowledgement after which a server's host is considered dead."""
    catalog_check_interval_ms: ClassVar[int] = 500
    """Interval at which a busy database is checked for new objects that change session state."""
    catalog_version_timeout_ms: ClassVar[int] = 500
    """Time for an agent to report a catalog's version, after which the waiting sessions read the catalog.

    It is up to four times as long while the agent must log in, and for a sidecar after a promotion.
    """
    catalog_version_retry_ms: ClassVar[int] = 1000
    """Time after which an agent that has not reported a catalog's version is asked again."""
    catalog_release_timeout_ms: ClassVar[int] = 1000
    """Time for an agent to leave a database, after which a statement such as DROP DATABASE runs anyway."""
    sequence_grace_ms: ClassVar[int] = 200
    """Time in which a held session may still call lastval() or currval(), in a database that uses them."""
    sequence_save_timeout_ms: ClassVar[int] = 2000
    """Time for reading a session's sequence values before it moves, after which they count as unknown."""
    sequence_lock_timeout_ms: ClassVar[int] = 20
    """Likewise, for one sequence that another session has locked."""
    switchover_idle_threshold_ms: ClassVar[int] = 150
    """Idle time after which a server connection is closed once a switchover is announced."""
    release_window_ms: ClassVar[int] = 250
    """Period over which those connections are closed, because hundreds of exits at once would stall the server."""
    release_interval_ms: ClassVar[int] = 10
    drain_poll_interval_ms: ClassVar[int] = 10
    retry_hint_ms: ClassVar[int] = 1000
    """Retry delay suggested to a rejected client, with a jitter of 50 %."""
    lsn_poll_interval_ms: ClassVar[int] = 250
    """Interval between polls of a server's LSN when no read is waiting for it."""
    lsn_poll_timeout_ms: ClassVar[int] = 1000
    """Timeout of such a poll. A slower standby receives no reads."""
    lsn_agent_retry_interval_ms: ClassVar[int] = 3000
    """Interval at which a proxy that polls a server itself tries that server's agent again."""
    reader_check_interval_ms: ClassVar[int] = 1000
    """Time within which it then leaves a database without clients. DROP DATABASE waits for 5 s."""
    min_lsn_poll_interval_ms: ClassVar[int] = 2
    fast_poll_window_ms: ClassVar[int] = 200
    """Period after a write in which a lagging standby is polled every ``fast_poll_interval_ms``."""
    fast_poll_interval_ms: ClassVar[int] = 5
    standby_flush_wait_ms: ClassVar[int] = 250
    """Wait of a read that prefers standbys for the primary to flush its WAL. It exceeds ``wal_writer_delay``."""
    standby_statement_wait_ms: ClassVar[int] = 30_000
    """Wait of a transaction for its standby to catch up. It covers a failover, and a quiet primary's next flush."""
    late_failover_ms: ClassVar[int] = 10_000
    """After an outage of the DCS of this length, and for as long again, a failover that a proxy sees may be old."""
    standby_transaction_wait_ms: ClassVar[int] = 50
    """Time that a read-only transaction waits for a standby connection and for the replay of its session's writes."""
    max_concurrent_standby_connects: ClassVar[int] = 4
    """Limit per standby, for reads routed from the read-write port."""


@dataclass(frozen=True, slots=True)
class ProcedureTimeouts:
    """Limits of resumable procedures and of holds. They are not settings."""

    lease_s: int = 4
    """Time for which a killed command keeps its claim to a procedure."""
    dcs_outage_ms: int = 60_000
    """Time for which a procedure tries to record its progress."""
    report_interval_ms: int = 2000
    drain_timeout_ms: int = 100
    """Default time for which a hold waits for open transactions."""
    max_hold_ms: int = 2000
    """Default time after which the proxies end a hold by themselves."""
    acknowledgement_timeout_ms: int = 150
    """Time for the proxies to answer a hold, in addition to its drain timeout."""
    hold_poll_interval_ms: int = 2
    standby_replay_timeout_ms: int = 60_000
    """Longest time for which a proxy expects a change of result types to reach a standby."""


@dataclass(frozen=True, slots=True)
class DrainTimeouts:
    """Intervals of the drain before planned work. They are not settings."""

    survey_ms: int = 10_000
    """Time for the proxies to list their backends."""
    wait_poll_s: tuple[float, float] = (0.05, 0.5)
    hold_poll_s: tuple[float, float] = (0.002, 0.008)
    """The proxies and the requester both poll at this interval, and the clients wait for both."""
    sample_interval_ms: int = 100
    """Interval between samples of the sessions while a proxy has not confirmed the hold."""
    renewal_interval_ms: int = 1000
    """Interval between renewals of the hold's lease, whose expiry releases the clients of a killed requester."""
    max_allowance_ms: int = 15_000
    """Longest extension of that lease for slow requests. By default, the hold then ends before clients time out."""
    held_check_ms: int = 3500
    """The part of `switchover_ms` that the check of the unlogged tables may take."""
    switchover_ms: int = 4000
    """Time for which the hold must outlast the drain, so that the agent can record the switchover."""


@dataclass(frozen=True, slots=True)
class ApplicationTimeouts:
    """Timeouts in the connection strings that ``init`` and ``status`` print."""

    connect_s: int = 35
    """Longer than the default `hold_timeout_ms`, for which a proxy may hold a login."""
    connect_next_s: int = 5
    """Time after which a client tries the next address."""
    keepalive_s: int = 1
    keepalive_count: int = 30
    unacknowledged_s: int = 10
    """`tcp_user_timeout`. It also limits the number of lost keepalives, and the time for which a send may block."""


@dataclass(frozen=True, slots=True)
class BackgroundTimeouts:
    """Timing of an agent's background process."""

    heartbeat_interval_ms: int = 1000
    max_state_age_ms: int = 5000
    """Time without a confirmation by the agent after which the process pauses."""
    orphan_search_ms: int = 5000
    """Time after which the services start although the search for programs of the previous process continues."""
    max_report_age_ms: int = 15_000
    """Time without a heartbeat after which the agent reports the process, and withholds its data."""
    hang_ms: int = 1000 * HUNG_PROCESS_S
    """Time without a heartbeat, except for waits for a CPU, after which the process is replaced."""
    exit_ms: int = 1500
    """Time to cancel jobs. It is short, because a restarting agent waits for it without an HA loop."""
    metrics_wait_ms: int = 1000
    max_metrics_age_ms: int = 60_000
    """Age up to which a scrape gets the result of the previous one, if the process is slow."""
