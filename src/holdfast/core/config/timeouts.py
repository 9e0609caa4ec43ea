"""Timeouts and intervals. Fields are settings; class variables are constants that cannot be configured."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar, Self

from pydantic import BaseModel, ConfigDict, Field, model_validator

from holdfast.core.config.extension import Extensible, add_fields
from holdfast.core.config.removed_settings import drop_removed_settings

MAX_LEASE_MS = 120_000

HTTP_KEEPALIVE_INTERVAL_S = 10
"""Silence after which the kernel probes a connection to an agent or proxy. The kernel there answers."""
PROGRAM_IDLE_TIMEOUT_S = 60.0
"""Time without any work after which a program such as pg_rewind is stopped; doubled for its next run."""
MAX_FENCING_RETRY_DELAY_MS = 300_000
"""Longest pause between runs of a failing `fencing.command`. It leaves a host time to boot after a reset."""
COMMAND_REQUEST_TIMEOUT_S = 2.0
"""Time after which a command waits for an agent or for etcd only if there is other evidence that it is alive."""
STATUS_WAIT_S = 15.0
"""Time after which a view of the status no longer extends the timeout of a request to a live agent or proxy."""
EVIDENCE_SHARING_S = 2.0
"""Age up to which a running sample of a server also answers later requests."""
STATUS_MAX_DCS_AGE_S = 0.5
"""Time for which the status may wait for an agent or proxy without reading etcd again afterwards."""
COMMAND_DCS_TIMEOUT_MS = 10_000
"""Timeout of a request to etcd without which a command fails."""
PROXY_STATUS_TIMEOUT_MS = 5000
COMMAND_RETRY_TIMEOUT_S = 60.0
"""Time for which a long command repeats a request that times out."""
THROTTLE_REPORT_TTL_S = 3.0
"""Time for which an agent passes a proxy's throttling report on to the other proxies."""
HTTP_ANONYMOUS_TIMEOUT_S = 5.0
"""Lifetime of an HTTP connection without a token, from accept to the end of the response."""
HTTP_DEFER_ACCEPT_S = 1
"""Time for which the kernel holds back a silent HTTP connection, so that an ordinary request is complete at accept."""
HTTP_KEEPALIVE_S = 75.0
"""Idle time after which an authenticated HTTP connection is closed; longer than clients keep theirs (15 s)."""
HTTP_ACCEPT_RETRY_S = 0.05
"""Pause in accepting HTTP connections while no file descriptor is free; well below ``peer_timeout_ms``."""
PROXY_CLIENT_COUNT_INTERVAL_S = 1
"""Interval at which a proxy compares the number of its clients with the one that it has published."""
CLIENT_PORT_TIMEOUT_S = 4.0
"""Time in which a host's kernel must accept a connection to a proxy. It allows for two retransmissions."""
REUSE_IDLE_S = 1.0
"""Time for which session pooling keeps a connection without a client. DROP DATABASE waits 5 s for other backends."""
REUSE_SESSION_S = 5.0
"""Duration of a session beyond which its login was too small a part of its cost to reuse its connection."""
REUSE_PAUSE_S = 10.0
"""Shortest time between two reads of a catalog for reuse."""
REUSE_UNSUITABLE_S = 300.0
"""Longest time after which a database whose connections could not be reused is examined again."""
BACKEND_REPORT_DELAY_S = 0.5
"""Time within which a proxy reports a new server connection to that server's agent."""
BACKEND_REPORT_INTERVAL_S = 10.0
"""Time after which it repeats an unchanged report, as a sign of life."""
LOST_PROXY_S = 40.0
"""Time without a read lease, a report or a new statement after which a proxy's sessions are ended."""
LOST_PROXY_CHECK_INTERVAL_S = 2.0
HUNG_PROCESS_S = 60
"""Time for which an event loop may stall, or an etcd member not respond, before the process is restarted."""
HUNG_PROCESS_CHECK_INTERVAL_S = 2.0
DCS_MEMBER_CHECK_INTERVAL_S = 10.0
PROXY_RECORD_LEASE_S = 600
"""Time for which commands still list, and report as unresponsive, a proxy that ended without a clean shutdown."""
BALANCED_PROXY_RECORD_LEASE_S = 30
"""The same for a proxy behind a load balancer, whose replacement has another address."""
SERVER_KEEPALIVE_IDLE_S = 5
"""Idle time after which a server sends a keepalive to a proxy."""
SERVER_KEEPALIVE_COUNT = 10
"""Unanswered keepalives, one per second, that end the session. A running proxy has abandoned the connection by then."""
WAL_SAMPLE_PAUSE_MS = 10
"""Pause between an agent's queries for the proxies' WAL positions, which would otherwise keep it busy."""
QUORUM_WAIT_MS = 500
"""Time after which an agent answers a request for the quorum LSN although the quorum is still behind."""
WORKER_KEEPALIVE_S = 5.0
"""Interval at which an agent signals a command whose worker has no output."""
WORKER_CLEANUP_TIMEOUT_S = 30.0
"""Time for a worker to undo its work, such as a partial index, after its command has disconnected."""
CONSOLE_INTERVALS_S = {
    "sessions": 1.0,
    "status": 1,
    "traffic": 1,
    "readiness": 3,
    "etcd": 5,
    "findings": 5,
    "queries": 10,
    "slo": 10,
    "incidents": 10,
}
"""Interval at which each section of the web console is collected while it has a viewer."""
CONSOLE_WAIT_S = 0.3
"""Time for which a poll of the console waits for new results before it returns the earlier ones."""
CONSOLE_NODE_WAIT_S = 1.0
"""Time for which the console waits for a node's sessions before it shows that node's earlier ones."""
CONSOLE_ETCD_TIMEOUT_S = 3.0
"""Time after which the console shows that an etcd member has not responded."""
CONSOLE_RETENTION_S = 120.0
"""Time for which an agent keeps the console's results without a poll, and a node's sessions without a new answer."""
CONSOLE_SECTION_TIMEOUT_S = 60.0
"""Longer than the waits for any one hung source, so that the data of the other sources is not discarded."""
CONSOLE_IDLE_S = 90.0
"""Time without a result after which the console's collector is ended. A background tab polls once a minute."""
FINDINGS_INTERVAL_S = 60.0
"""Interval at which the primary's agent collects the findings for the metrics and the event log."""
CREATION_STEP_TIMEOUT_S = 120.0
"""Time without progress after which the missing parts of a new cluster are reported as alarms."""
SCHEDULED_CHECKS_DELAY_S = 300.0
"""Time before a new primary's first setup and tuning checks."""
SCHEDULED_CHECKS_INTERVAL_S = 3600.0
SCHEDULED_CHECKS_TIMEOUT_S = 1800.0
SCHEDULED_CHECKS_WAIT_S = 20.0
"""Time for which `holdfast check` waits for new results of those checks before it shows the earlier ones."""
FIRST_CHECKS_WAIT_S = 180.0
"""Further wait if there are no earlier results, and nothing serious to report."""
RELATION_NAMES_TIMEOUT_MS = 500
"""Time for looking up the tables of lock waits. It is short, because the catalog itself may be locked."""
RELATION_NAMES_TTL_S = 60.0
"""Time for which those names are reused, so that a lasting lock queue causes few logins."""
ADVICE_UNPACED_S = 10.0
"""Time for which the scheduled tuning checks examine databases without a pause."""
BUDGET_SAVE_INTERVAL_S = 60
"""Interval at which a proxy saves its request counts in the DCS, and thus the most that its crash loses."""
BUDGET_IDLE_SAVE_INTERVAL_S = 600
GAME_DAY_POLL_INTERVAL_S = 2.0
GAME_DAY_SETTLE_MS = 3000
"""Time after a rejoin by which the proxies and the agents have recorded the events of a game day."""
GAME_DAY_RECOVERY_TIMEOUT_MS = 1_800_000
"""Time after which a game day fails unless the cluster is healthy again."""
JOB_LEASE_S = 15
"""Time for which the job of a failed agent, such as a backup, still prevents other jobs."""
BACKUP_LISTING_TIMEOUT_MS = 120_000
PIN_REMOVAL_TIMEOUT_S = 10
"""Time for which a restore that has ended or was cancelled waits for a repository that may hang."""
CONFIGURATION_POLL_INTERVAL_S = 0.5
"""Interval at which the primary looks for changes of the configuration to store with the backups."""
BACKUP_NEW_EPOCH_INTERVAL_S = 1
"""Until a node serves in a new epoch. After an upgrade, archiving waits for the schedule's next evaluation."""
BACKUP_SCHEDULE_INTERVAL_S = 10
JOB_POLL_INTERVAL_S = 0.2
JOB_REQUEST_TIMEOUT_MS = 15_000
ISOLATED_QUERY_TIMEOUT_S = 10
"""Time for a catalog query on the delayed standby or a temporary server, which a replayed lock may block."""
REPLAY_STALL_TIMEOUT_S = 300
"""Time without progress after which the replay of a rescue fails, and the delayed standby is reported."""
ARCHIVE_BATCH_TIMEOUT_S = 600
FALLBACK_CHECK_INTERVAL_S = 60
"""Interval at which a relay that streams checks that it could read the other region's archive."""
FALLBACK_POLL_INTERVAL_S = 0.1
DELAYED_STANDBY_INTERVAL_S = 1.0
DELAYED_STANDBY_MAX_RETRY_DELAY_S = 300.0
POLICY_POLL_INTERVAL_MS = 1000
"""Interval at which a background service that the policy has turned off looks for a change."""
STATISTICS_INTERVAL_S = 5
"""Interval at which an agent samples the server's statistics and the host for its metrics."""
APPLY_READY_TIMEOUT_S = 120
"""Time for which `holdfast apply` waits for a primary, a new agent, or a standby that its next step needs."""
APPLY_LOCK_TIMEOUT_S = 30
"""Limit on its waits for a lock, which any role can hold on its own catalog row."""

INVENTORY_TIMEOUT_S = 60
"""Time for connecting to one database and listing its objects."""
INVENTORY_REQUEST_TIMEOUT_MS = 600_000
"""The same for all databases of a server."""
DUMP_CATCH_UP_TIMEOUT_S = 10
"""Time for which a logical backup waits for the replay of a standby before it uses the primary."""
DOCTOR_TIMEOUT_S = 10
"""Time for one connection attempt or query of `holdfast check setup`."""
ADVICE_QUERY_TIMEOUT_MS = 20_000
ADVICE_LOCK_TIMEOUT_MS = 100
"""Well below deadlock_timeout: the tuning checks lock many sequences, and must give way to a migration."""
ADVICE_YIELD_INTERVAL_S = 0.5
"""Interval at which the tuning checks look for a statement that needs their database to be unused."""
ADVICE_SAMPLE_INTERVAL_S = 0.1
"""Interval at which `holdfast check tuning` samples the writing sessions."""
STATEMENT_SNAPSHOT_INTERVAL_S = 300
STATEMENT_CACHE_S = 5
"""Time for which an agent answers requests from the same reading of pg_stat_statements."""
PLANNING_TIMEOUT_MS = 60_000
"""Time for planning one query on the restored backup of `holdfast migrate check --rehearse`."""
STATEMENTS_REQUEST_TIMEOUT_MS = 3000
ACTIVITY_SAMPLE_INTERVAL_MS = 1000
ACTIVITY_QUERY_TIMEOUT_MS = 10_000
"""Time for a sample, which can wait for a starved backend's lightweight lock. A timeout would cost a new login."""
ACTIVITY_LOCK_INTERVAL_S = 5
"""Shortest interval between two blocking trees in the activity history, because reading one locks the lock table."""
ACTIVITY_SAVE_INTERVAL_MS = 5000
"""Interval at which the activity history is stored, and copied from the primary."""
ACTIVITY_DISK_TIMEOUT_MS = 2000
ACTIVITY_REQUEST_TIMEOUT_MS = 3000
STREAM_IDLE_TIMEOUT_S = 60.0
"""Time for which a command waits for the next data of a worker or a download."""
RESTART_SIGNAL_DELAY_S = 1.0
"""Time after SIGTERM for which a proxy under systemd keeps serving, because the signal for a restart may follow."""
NEXT_PROXY_START_S = 30.0
"""Time for which a restarted proxy keeps serving while the next process starts."""
DETACHED_PROXY_EXIT_S = 60.0
"""Time after ``proxy.shutdown_timeout_s`` at which the kernel ends a proxy process that a restart has replaced."""
FINAL_ERROR_DELAY_S = 1.0
"""Time for which the proxy waits for the next statement of a lost transaction, to answer it with the fatal error."""

MIGRATION_CONNECT_TIMEOUT_S = 35
"""Time for one connection attempt of a migration, which a proxy may hold during a failover."""
MIGRATION_RECONNECT_TIMEOUT_S = 120
MIGRATION_MAX_RETRY_DELAY_S = 1.0
"""Longest pause between a migration's attempts to get a lock."""
MIGRATION_MAX_COMMIT_S = 0.5
"""Duration of a test commit above which a migration reports that it waits for the standbys."""
MIGRATION_REHEARSAL_TIMEOUT_MS = 20_000
"""Time after which a query or a DO block is skipped in the rehearsal on a copy of the schema."""
MIGRATION_SAMPLE_INTERVAL_S = 0.5
"""Interval at which batched work reads the replica lag and the clients' latency."""
MIGRATION_REPORT_INTERVAL_S = 5.0
MIGRATION_IDLE_TIMEOUT_MS = 20_000
"""Time after which the server ends a transaction of a migration that has stopped responding, and releases its locks."""
MIGRATION_KEY_CHECK_TIMEOUT_MS = 1000
"""Time for which clients wait while their last writes are checked against a new foreign key. It is then tried again."""
MIGRATION_SWAP_IDLE_TIMEOUT_MS = 5000
"""Time after which the server ends a swap whose command has stopped responding, and releases its locks."""
MIN_CREDENTIALS_PAUSE_S = 2.0
MAX_CREDENTIALS_PAUSE_S = 300.0
"""Bounds of the doubling pause after a server has refused a session's LDAP password; attempts can lock the account."""

CLIENT_STALENESS_MAX_S = 300
"""Greatest age of a stale result that a query can accept without an entry in the policy."""

ABANDONED_AUTH_QUERY_TIMEOUT_S = 1.0
"""Time that an authentication query may take to finish after its clients have left; cancelling it costs a backend."""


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
    diagnostics_timeout_ms: ClassVar[int] = 1500
    """Time for a diagnostic snapshot of a failing primary, which may be stopped at any moment."""
    urgent_capture_timeout_ms: ClassVar[int] = 500
    """Time for the capture of a node that a promotion or the quorum is waiting for; enough for the small files."""
    urgent_snapshot_timeout_ms: ClassVar[int] = 2000
    """Time for the volume snapshot of such a node."""
    capture_retry_interval_ms: ClassVar[int] = 1000
    """Interval between attempts at a capture whose directory is not writable."""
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
    response_interval_ms: ClassVar[int] = 2000
    """Interval at which an agent checks free space, memory and lag for the first response."""
    firewall_renewal_interval_ms: ClassVar[int] = 10_000
    """Interval at which an isolated node installs its table again, since a restart of holdfast-helper removes it."""
    volume_retry_interval_ms: ClassVar[int] = 60_000
    """Interval between attempts to grow a volume, or to remove a snapshot."""
    grow_timeout_ms: ClassVar[int] = 600_000
    """Time for the script that grows a volume. A provider's API can take minutes."""
    min_response_interval_ms: ClassVar[int] = 250
    """That interval when a volume has little free space."""
    evidence_sample_interval_ms: ClassVar[int] = 200
    """Interval between the samples of the sessions for `holdfast check now`."""
    evidence_timeout_ms: ClassVar[int] = 10_000
    """Time for an agent to return those samples."""
    deadlock_check_interval_ms: ClassVar[int] = 2000
    """Interval at which the primary's agent checks for new deadlocks."""
    slot_sample_interval_ms: ClassVar[int] = 500
    """Interval at which the primary's agent samples the logical slots."""
    slot_sync_interval_ms: ClassVar[int] = 900
    """Minimum interval at which a standby advances its copies of the logical slots."""
    slot_report_timeout_ms: ClassVar[int] = 5000
    """Age at which a standby's report of its copies is no longer trusted."""
    slot_creation_timeout_ms: ClassVar[int] = 30_000
    """Time that a standby waits for the consumer to reach a new copy, before it restarts to load the slot's files."""
    slot_ready_timeout_ms: ClassVar[int] = 60_000
    """Time that a standby may take to copy a logical slot before a warning is raised."""
    slot_restart_interval_ms: ClassVar[int] = 300_000
    """Delay before a standby restarts again for a logical slot that the previous restart did not make ready."""
    slot_promotion_timeout_ms: ClassVar[int] = 500
    """Time that dropping unusable copies of logical slots may delay a promotion."""
    consumer_silence_timeout_ms: ClassVar[int] = 3000
    """Time after which a consumer that has disconnected, or that used to reply frequently, counts as stalled."""
    consumer_confirm_timeout_ms: ClassVar[int] = 60_000
    """Time after which a consumer that confirms nothing counts as stalled."""
    index_advice_timeout_ms: ClassVar[int] = 60_000
    """Time for planning a statement to suggest an index, which takes several logins on a saturated server."""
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
    """Interval at which a process with ``dcs.managed`` reads etcd's member list."""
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


class CanaryTimeouts:
    """Intervals and limits of a canary. They are not settings."""

    period_ms: ClassVar[int] = 1000
    """Length of the periods in which the canary and the unchanged standbys are compared."""
    poll_interval_ms: ClassVar[int] = 200
    trial_timeout_ms: ClassVar[int] = 10_000
    """Time without a request from the command after which the agent rolls the change back."""
    route_lease_s: ClassVar[int] = 20
    """Time for which the proxies keep limiting the canary's share. It outlasts `trial_timeout_ms`."""
    max_suspension_ms: ClassVar[int] = 120_000
    """Time for which the comparison waits for the end of failovers."""
    result_lease_s: ClassVar[int] = 3600
    """Time for which `holdfast status` shows the result."""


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
    outcome_request_timeout_ms: ClassVar[int] = 30_000
    """Timeout of a request for the outcome of tracked commits. A retry makes a slow agent read the WAL again."""
    activity_interval_ms: ClassVar[int] = 400
    """Interval at which a proxy with traffic samples the load of its servers."""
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
    max_replay_execution_ms: ClassVar[int] = 5000
    """Longest execution time of a transaction that is replayed, and of its replay."""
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
    """Time for an agent to report a catalog's version, after which the waiting sessions read the catalog."""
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
    pause_poll_interval_ms: ClassVar[int] = 50
    """Interval at which PAUSE checks for running transactions."""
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
class UpgradeCopyTimeouts:
    """Limits of the preflight and the physical copy of a major upgrade. They are not settings."""

    lock_timeout_ms: ClassVar[int] = 10_000
    extension_lock_timeout_ms: ClassVar[int] = 1000
    """Time for which clients may queue behind the update of an extension."""
    agent_start_timeout_ms: ClassVar[int] = 30_000
    """Time for which the preflight waits for the target's etcd and agents."""
    poll_interval_ms: ClassVar[int] = 250
    follow_interval_ms: ClassVar[int] = 2000
    """Interval at which the source releases the WAL that the copy has received."""


@dataclass(frozen=True, slots=True)
class InPlaceUpgradeTimeouts:
    """Limits of a major upgrade in place. They are not settings."""

    min_conversion_s: ClassVar[float] = 120.0
    estimate_factor: ClassVar[int] = 10
    """A conversion is abandoned after this multiple of its estimate, but not before ``min_conversion_s``."""
    restart_s: ClassVar[float] = 5.0
    """The part of the estimate for stopping and starting the servers, which the rehearsal does not measure."""
    settle_s: ClassVar[float] = 120.0
    """Time without progress for which the command waits for the servers to return."""
    silence_s: ClassVar[float] = 15.0
    """Time for which it waits for an agent that has stopped responding."""
    poll_s: ClassVar[float] = 0.25


@dataclass(frozen=True, slots=True)
class KubernetesTimeouts:
    """Limits of the Helm chart's Jobs and pods. They are not settings."""

    poll_interval_s: ClassVar[int] = 1
    request_timeout_s: ClassVar[int] = 30
    api_outage_timeout_s: ClassVar[int] = 300
    """Time for which a request is repeated while the API server is unavailable."""


@dataclass(frozen=True, slots=True)
class RegionCommandTimeouts:
    """Limits of ``holdfast region``. They are not settings."""

    poll_interval_ms: ClassVar[int] = 100
    poll_timeout_ms: ClassVar[int] = 3000
    request_timeout_ms: ClassVar[int] = 30_000
    refusal_timeout_ms: ClassVar[int] = 5000
    """Time for which a refused request is repeated. A node's state takes two polls to reach the other region."""
    connect_timeout_s: ClassVar[int] = 10
    start_timeout_ms: ClassVar[int] = 60_000
    """Time for which ``add`` waits for the new region's etcd and agents."""
    progress_timeout_ms: ClassVar[int] = 600_000
    """Time without a change in any node after which a command stops waiting."""
    fence_timeout_ms: ClassVar[int] = 15_000
    """The same, while the other region stops its primary."""
    archive_timeout_ms: ClassVar[int] = 30_000
    """The same, while the relay replays the archive before a promotion. A dead stream takes 5 s of it to end."""
    candidate_timeout_ms: ClassVar[int] = 20_000
    """Time for which an agent lets the node to promote catch up with the relay. It is below the request's timeout."""
    fencing_timeout_s: ClassVar[int] = 60
    """Default time for a fencing command."""
    kill_timeout_ms: ClassVar[int] = 2000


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
    switchover_ms: int = 4000
    """Time for which the hold must outlast the drain, so that the agent can record the switchover."""


@dataclass(frozen=True, slots=True)
class CutoverTimeouts:
    """Limits of the logical replication and the cutover of a major upgrade. They are not settings."""

    max_stall_ms: int = 3000
    """Default time after which an attempt to switch clusters is given up, if necessary by an agent."""
    cutover_timeout_s: int = 60
    """Default time for which a cutover waits for a low lag and makes further attempts."""
    retry_interval_ms: int = 1000
    lock_timeout_ms: int = 100
    """Time for which clients may have to queue behind a request for a lock."""
    lock_retry_ms: int = 200
    lock_wait_ms: int = 60_000
    """Time for which such a request is repeated."""
    poll_interval_ms: int = 250
    settle_interval_ms: int = 2000
    """Interval at which an agent applies the DCS record to its fence and advances the idle slots."""
    settle_timeout_ms: int = 30_000
    primary_wait_ms: int = 30_000
    slot_copy_wait_ms: int = 120_000
    """Time for which `start` waits for the standbys to copy the slots, which may need their restart."""
    stalled_ms: int = 300_000
    """Time without progress after which a subscription counts as stopped. One large transaction makes none."""


@dataclass(frozen=True, slots=True)
class ImportTimeouts:
    """Limits of ``holdfast adopt --from``. They are not settings."""

    lock_timeout_ms: ClassVar[int] = 120_000
    """Longer than the source needs to notice a lost host, which is ten times ``keepalive_s``."""
    keepalive_s: ClassVar[int] = 10
    session_exit_s: ClassVar[float] = 3
    """Time for which a cutover waits for the source's sessions to end."""
    sample_interval_s: ClassVar[float] = 3
    status_interval_s: ClassVar[float] = 1
    stalled_s: ClassVar[float] = 120
    """Time for which the workers of the subscriptions may keep failing. Slow ones have no limit."""
    cutover_stalled_s: ClassVar[float] = 15
    retries: ClassVar[int] = 200
    retry_interval_s: ClassVar[float] = 3
    """With ``retries``, this outlasts a restart of the source."""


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
class VipTimeouts:
    """Timeouts of the virtual address. The first three must be the same on all hosts."""

    advertisement_interval_ms: int = 100
    takeover_ms: int = 800
    """Time without advertisements. With the delay for the priority, it ends before a client repeats its SYN (1 s)."""
    fence_ms: int = 700
    """Time for which another host's advertisement suppresses this host's; it must end before a takeover."""
    isolation_ms: int = 3000
    """Time without any incoming packet after which a host stops advertising."""
    rejoin_ms: int = 1500
    """Time for which it then listens. The holder must find it again, and Linux repeats an ARP request after 1 s."""
    poll_interval_s: float = 1.0
    confirmation_s: float = 0.9
    """Time after which a second poll confirms the first."""
    filter_check_polls: int = 5
    """Polls between a working backup's readings of the packet filter. Any other host reads it at every poll."""
    fault_s: float = 5.0
    """Time for which checks must fail before a report and a repair. Waiting for a CPU does not count."""
    recovery_s: float = 3.5
    """Time for which they must then succeed. A host that keeps claiming the address seems to work in between."""
    repair_interval_s: float = 30.0
    """Minimum time between restarts of keepalived that do not help."""
    state_max_age_s: float = 30.0
    """Time without a check after which the proxy reports the service as hung."""
    probe_max_age_s: float = 5.0
    blocked_path_s: float = 15.0
    """Time for which probes must be missing. A stopped host stays listed for up to twice ``probe_max_age_s``."""
    service_interval_s: float = 5.0
    backup_service_rounds: int = 3
    """Such intervals between the checks of a healthy host without the address. Each costs two TLS handshakes."""
    unhealthy_s: float = 30.0
    """Timeout of the proxy's health check, and the time for which it must then keep failing."""
    resign_interval_s: float = 60.0
    """Minimum time between attempts to move an unused address off the primary."""
    introduction_polls: int = 5
    """Polls for which a starting host that hears no holder only sends probes, so that a holder can learn of it."""
    unheard_holder_s: float = 7.0
    """Time without advertisements after which a report of a holder counts. It must exceed ``probe_max_age_s``."""
    peer_max_age_s: float = 3600.0
    """Time without probes after which a peer that is not configured is forgotten."""
    hook_s: float = 60.0
    hook_check_s: float = 5.0
    hook_rehearsal_s: float = 60.0
    """Interval of a backup's calls of the hook, and the longest pause before a holder takes the address back."""
    hook_failure_s: float = 15.0
    """Time for which a holder's attempts to move the address must fail before it lets another host try."""
    hook_penalty_s: float = 300.0
    """Time for which it then leaves the address to the others, and reports the failure."""
    read_only_move_s: float = 60.0
    """Time after which the health of a proxy without a primary is no remnant of the time before a partition."""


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
