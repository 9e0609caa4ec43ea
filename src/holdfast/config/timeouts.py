"""Every time-out and interval of Holdfast, each with its reason. Units are in the names."""

from __future__ import annotations

from typing import Self

from pydantic import BaseModel, ConfigDict, Field, model_validator

MAX_LEASE_MS = 120_000

HTTP_ANONYMOUS_TIMEOUT_S = 5.0
"""Lifetime of an HTTP connection without a token, from accept to the end of the response."""
HTTP_DEFER_ACCEPT_S = 1
"""Time for which the kernel holds back a silent HTTP connection, so that an ordinary request is complete at accept."""
HTTP_KEEPALIVE_S = 75.0
"""Idle time after which an authenticated HTTP connection is closed; longer than clients keep theirs (15 s)."""
HTTP_ACCEPT_RETRY_S = 0.05
"""Pause in accepting HTTP connections while no file descriptor is free; well below ``peer_timeout_ms``."""
ABANDONED_AUTH_QUERY_TIMEOUT_S = 1.0
"""Time that an authentication query may take to finish after its clients have left; cancelling it costs a backend."""


class Timeouts(BaseModel):
    """Times that the protocol and its adapters keep; ``[timeouts]`` in the configuration overrides them."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    heartbeat_interval_ms: int = Field(500, ge=50, le=5000)
    """Between two questions to each peer, and two heartbeat rows of the leader."""

    unreachable_timeout_ms: int = Field(1500, ge=300, le=60_000)
    """A leader that answers on no path for this long is unreachable: three heartbeats, so one lost packet is none."""

    hang_timeout_ms: int = Field(3000, ge=500, le=120_000)
    """A leader whose agent answers but whose PostgreSQL accepts no fresh session for this long is hung."""

    confirmed_hang_timeout_ms: int = Field(1500, ge=500, le=120_000)
    """The same if a commit waits meanwhile and no process of PostgreSQL runs at all; in an overloaded one some do."""

    storage_stall_timeout_ms: int = Field(3000, ge=500, le=120_000)
    """A leader that commits nothing for this long while its disk holds up writes has a storage stall."""

    confirmed_storage_stall_timeout_ms: int = Field(1500, ge=500, le=120_000)
    """The same if the agent's own write waits as long and the disk completes no write at all; a slow one does."""

    storage_probe_interval_ms: int = Field(500, ge=100, le=60_000)
    """Between two small writes of the agent to the data file system, each brought to the disk."""

    replication_stall_timeout_ms: int = Field(3000, ge=500, le=120_000)
    """When a heartbeat row waits for the standbys for this long while local ones commit, the standbys are at fault."""

    health_stall_timeout_ms: int = Field(6000, ge=1000, le=600_000)
    """Time without progress (WAL receipt, replay, the HA loop, a peer) before a health check raises an alarm; half of
    it for etcd. Longer than the default `max_standby_streaming_delay`, so that ordinary conflicts raise none."""

    max_catch_up_ms: int = Field(30_000, ge=1000, le=86_400_000)
    """A standby that would need longer to receive or replay its WAL backlog raises an alarm. With the default of
    `hold_timeout_ms`, held statements would fail before its promotion completes."""

    archive_stall_timeout_ms: int = Field(10_000, ge=1000, le=86_400_000)
    """Time that the archiver may spend on one WAL segment before a health check raises an alarm."""

    slow_connect_threshold_ms: int = Field(500, ge=10, le=60_000)
    """A fresh session that takes longer than this is slow; while commits go on that is an overload, no failure."""

    slow_commit_threshold_ms: int = Field(500, ge=10, le=60_000)
    """The same for a heartbeat row committed locally: it usually takes what one write to the disk takes."""

    loop_interval_ms: int = Field(250, ge=20, le=5000)
    """Between two looks at the own PostgreSQL while nothing happens; events wake the agent at once."""

    busy_loop_interval_ms: int = Field(10, ge=1, le=1000)
    """The same while an epoch is being opened: every tick is part of the clients' stall."""

    peer_timeout_ms: int = Field(400, ge=20, le=10_000)
    """For one question to a peer; below the heartbeat interval, so that questions never pile up."""

    walreceiver_exit_timeout_ms: int = Field(100, ge=10, le=10_000)
    """A walreceiver still there this long after the reload gets SIGTERM (with replay paused it never leaves)."""

    election_grace_ms: int = Field(150, ge=0, le=5000)
    """How long to wait for further recruits once there are enough: one of them may have more log."""

    leader_restart_grace_ms: int = Field(2000, ge=0, le=60_000)
    """A dead leader restarts as a recruit only when the standbys alone have not made up the recruits by then."""

    election_timeout_ms: int = Field(3000, ge=200, le=120_000)
    """A recruiting epoch that does not advance for this long is replaced; doubled for each epoch replaced."""

    promotion_timeout_ms: int = Field(5000, ge=500, le=300_000)
    """The same for a promoting epoch. Progress of replay or of the barrier starts it again."""

    discard_wal_grace_ms: int = Field(3000, ge=0, le=600_000)
    """When nobody who fits the committed leader's log confirms its barrier for this long, a log that does not fit is
    given up for it; a restart of those who fit is shorter."""

    max_phase_backoff_ms: int = Field(60_000, ge=1000, le=600_000)
    """The longest a phase may wait after doublings."""

    failover_cooldown_ms: int = Field(3000, ge=0, le=600_000)
    """After a failover on suspicion no other for this long, so that two sick nodes do not play ping-pong."""

    standby_removal_timeout_ms: int = Field(5000, ge=500, le=600_000)
    """A member that has not streamed for this long leaves S: with it, the next loss could block the cluster."""

    read_lease_ms: int = Field(1000, ge=200, le=60_000)
    """Without the store, a proxy trusts the primary this long after the primary's quorum last confirmed a commit.

    Give all nodes the same: a candidate waits for its own."""

    proxy_lease_s: int = Field(2, ge=1, le=60)
    """With the store, a proxy trusts the register this long; a new primary waits for a silent proxy as long."""

    leader_lease_ms: int = Field(3000, ge=500, le=MAX_LEASE_MS)
    """While commits are local, a candidate waits this long after the leader's last sign of life in the store."""

    lease_margin_ms: int = Field(500, ge=50, le=60_000)
    """A leader that could not renew is killed this much before its lease ends; a kill takes about 50 ms."""

    quorum_reload_wait_ms: int = Field(100, ge=10, le=10_000)
    """How long the walsenders are waited for at a change of the quorum; what is not taken by then is awaited later."""

    switchover_notice_ms: int = Field(500, ge=0, le=60_000)
    """Between the announcement of a switchover and the hold: proxies let go of servers that nobody uses meanwhile."""

    switchover_quiet_period_ms: int = Field(20, ge=0, le=5000)
    """In a switchover the leader stops when no statement has ended for this long: a proxy may hear late to hold."""

    switchover_drain_timeout_ms: int = Field(1000, ge=0, le=60_000)
    """In a switchover, how long running transactions may go on before the leader is stopped."""

    switchover_stop_timeout_ms: int = Field(5000, ge=100, le=600_000)
    """In a switchover, how long the leader's fast stop may take before it is abandoned and the leader starts again."""

    max_switchover_delay_ms: int = Field(600_000, ge=1000, le=86_400_000)
    """A planned switchover that could not begin for this long after its time (nobody led) is given up."""

    start_timeout_ms: int = Field(60_000, ge=1000, le=3_600_000)
    """For PostgreSQL to accept connections after its start, while its log does not move."""

    postmaster_listen_timeout_ms: int = Field(10_000, ge=500, le=600_000)
    """For a new postmaster to open its sockets; it only reads its settings before, but a slow disk may delay that."""

    reload_timeout_ms: int = Field(2000, ge=50, le=60_000)
    """For new sessions to use reloaded settings (3 ms when idle); later than that the server is not well."""

    commit_lookup_timeout_ms: int = Field(8000, ge=500, le=600_000)
    """For finding tokens of guarded commits in up to a quarter of a gigabyte of log; clients wait for it."""

    agent_statement_timeout_ms: int = Field(2000, ge=50, le=60_000)
    """For one statement of the agent on its own server; a look has its own deadline."""

    kill_timeout_ms: int = Field(20_000, ge=1000, le=600_000)
    """For killed processes to be gone: one in uninterruptible sleep stays, and waiting longer would only hide it."""

    rewind_checkpoint_timeout_ms: int = Field(300_000, ge=1000, le=3_600_000)
    """For the source of a rewind to answer, a fast checkpoint of its whole cache included."""

    log_prune_interval_ms: int = Field(60_000, ge=1000, le=3_600_000)
    """Between two removals of old server logs, which are rotated at 20 MB."""

    salvage_timeout_ms: int = Field(60_000, ge=1000, le=86_400_000)
    """For the rows of lost transactions to be read before a rewind, which waits for it: the node is missing meanwhile.
    Copying the data directory takes most of it where the file system cannot share blocks."""

    diagnostics_timeout_ms: int = Field(1500, ge=100, le=60_000)
    """For sessions, locks and pressure to be noted when a primary is in trouble: nobody waits for it, but the server
    may be stopped at any time."""

    urgent_capture_timeout_ms: int = Field(500, ge=0, le=60_000)
    """For the capture of a node that a promotion or the quorum waits for: clients wait, too. Enough for small files."""

    capture_upload_interval_ms: int = Field(60_000, ge=100, le=86_400_000)
    """Between two attempts to send a capture that did not arrive before its node came back."""

    capture_retry_interval_ms: int = Field(1000, ge=10, le=600_000)
    """Between two attempts at a capture whose directory does not take it."""

    rejoin_timeout_ms: int = Field(20_000, ge=1000, le=600_000)
    """A rewound node that does not stream so long after it is up, or is not up then and has stopped, is cloned afresh.

    What it must replay before it is up takes as long as it takes."""

    probe_interval_ms: int = Field(1000, ge=100, le=60_000)
    """Between two fresh sessions that each observer opens on the primary; each costs it a process and a handshake."""

    probe_timeout_ms: int = Field(1000, ge=50, le=60_000)
    """For one answer of the session that each observer holds; a fresh one has until `hang_timeout_ms`."""

    role_check_interval_ms: int = Field(1000, ge=100, le=600_000)
    """Between two looks of a primary's agent at the passwords of Holdfast's own roles."""

    durability_check_interval_ms: int = Field(1000, ge=100, le=600_000)
    """Interval at which an agent checks the settings that affect durability."""

    limit_check_interval_ms: int = Field(500, ge=100, le=60_000)
    """Between two looks of agents and proxies for what lasts longer than its class allows; only if one has a limit."""

    deadlock_check_interval_ms: int = Field(2000, ge=100, le=600_000)
    """Between two looks of the primary's agent at whether there was a deadlock, to name both sides."""

    prewarm_interval_ms: int = Field(60_000, ge=100, le=3_600_000)
    """Between two looks at which blocks are hot on the primary, and at which of them a standby lacks; only if the
    policy has caches kept warm. For each PostgreSQL looks at every buffer: a second for some eight gigabytes."""

    prewarm_timeout_ms: int = Field(300_000, ge=0, le=3_600_000)
    """For a new primary to read what its cache lacks of what was hot on the former one."""

    cancel_grace_ms: int = Field(3000, ge=100, le=600_000)
    """For a statement that was cancelled for that to end; then its session is ended."""

    index_advice_timeout_ms: int = Field(5000, ge=100, le=600_000)
    """For the plan of a statement that was stopped again and again to be made, and held against its tables."""

    slot_check_interval_ms: int = Field(2000, ge=100, le=600_000)
    """Between two looks at the slots that keep log for other members, and two moves of a standby's."""

    walsender_idle_timeout_ms: int = Field(1500, ge=1200, le=60_000)
    """A walsender that has heard nothing for this long, and whose standby says that it does not stream, is ended: it
    holds the slot, and nobody else is let in. A walreceiver that lives speaks every second."""

    walsender_kill_timeout_ms: int = Field(1500, ge=100, le=60_000)
    """One that does not end when it is told, while every commit waits for standbys, is killed; its server ends, too."""

    event_flush_delay_ms: int = Field(250, ge=0, le=10_000)
    """What is noted is written into the journal once nothing more has come for so long: while an epoch is opened, each
    write to the store takes from what clients wait for. It has the time at which it was noted."""

    max_event_flush_delay_ms: int = Field(1000, ge=0, le=60_000)
    """At the latest so long after it was noted."""

    min_retry_delay_ms: int = Field(250, ge=1, le=60_000)
    """After an action failed, before it is tried again; doubled for each failure in a row."""

    max_retry_delay_ms: int = Field(10_000, ge=10, le=600_000)
    """The longest such pause."""

    stop_timeout_ms: int = Field(10_000, ge=100, le=600_000)
    """For a fast stop outside of a switchover; past it everything is killed: crash recovery is safe."""

    fence_timeout_ms: int = Field(1000, ge=10, le=60_000)
    """For an immediate stop; past it everything is killed."""

    dcs_request_timeout_ms: int = Field(2000, ge=50, le=60_000)
    """For one request to the store before the next endpoint is tried."""

    dcs_hedge_delay_ms: int = Field(300, ge=20, le=10_000)
    """An endpoint that takes longer to answer gets company: the question goes to the next one as well."""

    dcs_startup_timeout_ms: int = Field(10_000, ge=100, le=600_000)
    """For a process that starts to hear from the store for the first time, before it says so and ends."""

    dcs_watch_timeout_ms: int = Field(1500, ge=200, le=60_000)
    """A watch without an event or a progress notification for this long is taken as broken and resumed elsewhere: no
    later than a leader that falls silent with the endpoint beside it is replaced."""

    dcs_retry_interval_ms: int = Field(100, ge=10, le=10_000)
    """Between two rounds of a watch over endpoints that all refused; a refusal comes at once and must not spin."""

    etcd_start_timeout_ms: int = Field(20_000, ge=500, le=600_000)
    """For a private etcd to answer after its start: it replays its log, and a slow disk takes its time."""

    etcd_poll_interval_ms: int = Field(20, ge=1, le=5000)
    """Between two questions to a private etcd that starts: it is ready after about 250 ms."""

    etcd_stop_timeout_ms: int = Field(10_000, ge=500, le=600_000)
    """For a private etcd to end after SIGTERM; it is never killed just because it is slow."""

    node_lease_s: int = Field(5, ge=1, le=300)
    """A node's record leaves the store this long after its agent fell silent; routing of reads depends on it."""

    hold_timeout_ms: int = Field(30_000, ge=0, le=600_000)
    """A statement held by the proxy longer than this is refused with SQLSTATE 57P03."""

    server_connect_timeout_ms: int = Field(1000, ge=50, le=60_000)
    """For the proxy to open and authenticate one server connection before it tries again."""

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
    ("unreachable_timeout_ms", "heartbeat_interval_ms", 2, "else one lost answer is taken for a lost leader"),
    ("heartbeat_interval_ms", "peer_timeout_ms", 1, "else questions to a silent peer pile up"),
    ("unreachable_timeout_ms", "probe_timeout_ms", 1, "else a session that hangs hides the next"),
    (
        "storage_stall_timeout_ms",
        "confirmed_storage_stall_timeout_ms",
        1,
        "else what is certain takes longer than what is not",
    ),
)
"""Longer time, shorter one, how many times, and why."""


class DrillTimeouts(BaseModel):
    """Times that a drill and its clients keep; they judge the cluster and are no part of its settings."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    healthy_timeout_s: float = Field(60.0, gt=0)
    """For the cluster to be whole before the fault: a drill on a limping cluster would measure something else."""

    read_port_timeout_s: float = Field(15.0, gt=0)
    """For the drill's fresh table to be seen through the read-only port."""

    warm_up_ms: int = Field(3000, ge=0)
    """Load before the fault: enough for the chart to show what normal is."""

    fault_jitter_ms: int = Field(250, ge=0)
    """The fault comes up to this much later, by seed, so that runs hit different moments of a heartbeat."""

    settle_ms: int = Field(3000, ge=0)
    """Load after the new primary serves, to see that it goes on serving."""

    event_flush_wait_ms: int = Field(1100, ge=0)
    """Before the journal is read for the last time: agents write into it up to ``max_event_flush_delay_ms`` after the event."""

    failover_timeout_s: float = Field(60.0, gt=0)
    """For a new primary to serve before the drill gives up: twice the time that the proxy holds a statement."""

    rejoin_timeout_s: float = Field(60.0, gt=0)
    """For the old primary to be back as a standby after a new one serves; a fresh clone fits in it."""

    replay_timeout_s: float = Field(15.0, gt=0)
    """For a standby to replay all that the primary has, before its rows are compared."""

    statement_timeout_s: float = Field(45.0, gt=0)
    """A client gives up a statement after this: longer than the proxy's longest hold, so that its answer counts."""

    connect_timeout_s: int = Field(40, ge=2)
    """The same for a new connection, which the proxy may hold as well."""

    min_reconnect_delay_ms: int = Field(20, ge=1)
    """First pause of a client that lost its connection; doubled up to the next."""

    max_reconnect_delay_ms: int = Field(500, ge=1)
    """Longest pause between two attempts to connect: below the stall that is to be measured."""

    stop_timeout_s: float = Field(10.0, gt=0)
    """For the clients' last statements when the load ends; a statement cut off then counts as unknown."""

    sample_interval_ms: int = Field(100, ge=20)
    """Between two samples for the display, and two looks at the journal while the drill runs."""


class LocalTimeouts(BaseModel):
    """Times of a cluster on one machine (`holdfast up`, `holdfast demo`) and of its supervisor."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    min_restart_delay_ms: int = Field(200, ge=10, le=60_000)
    """A local process that ends is started again at once, then after this long, doubled while it keeps ending."""

    max_restart_delay_ms: int = Field(5000, ge=100, le=600_000)
    """The longest pause between two starts of a local process that keeps ending."""

    local_stop_timeout_ms: int = Field(30_000, ge=1000, le=600_000)
    """For a local process to end after SIGTERM: an agent's PostgreSQL writes its last checkpoint in that time."""

    local_start_timeout_ms: int = Field(120_000, ge=1000, le=3_600_000)
    """For a whole local cluster to serve after its start; a new one makes and copies its data directories."""

    local_join_timeout_ms: int = Field(30_000, ge=0, le=3_600_000)
    """How long `holdfast up` waits for the other nodes when one serves: small data are copied by then."""

    local_stagger_ms: int = Field(700, ge=0, le=60_000)
    """In a new local cluster the first agent loads alone for this long: all others wait for its data directory."""

    local_outcome_timeout_ms: int = Field(20_000, ge=1000, le=600_000)
    """For `holdfast outcome`: the primary's agent waits for its server, the quorum, every agent and the journal."""

    local_replay_timeout_ms: int = Field(2000, ge=0, le=60_000)
    """For standbys to show a role and a database that were just made: readers come as soon as ``up`` ends."""

    local_poll_interval_ms: int = Field(50, ge=5, le=5000)
    """Between two looks at a local cluster that is starting: below what a person notices."""

    local_watch_interval_ms: int = Field(500, ge=50, le=60_000)
    """Between two pictures of `holdfast status --watch`."""


class ProxyTimeouts(BaseModel):
    """Times of the proxy's connections, beside ``hold_timeout_ms`` and ``server_connect_timeout_ms``."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    min_reconnect_delay_ms: int = Field(10, ge=1, le=1000)
    """First pause after a server refused a connection; doubled up to the next. A change of the register ends it."""

    opt_out_retention_ms: int = Field(600_000, ge=1000, le=86_400_000)
    """How long a session that lowered synchronous_commit is reported after it was last seen."""

    commit_verification_threshold_ms: int = Field(50, ge=1, le=60_000)
    """A commit that may have waited this long for its standbys is verified, in case the wait was cancelled."""

    commit_verification_interval_ms: int = Field(10, ge=1, le=1000)
    """Pause between requests for the primary's replication progress; bounds the load on its agent."""

    commit_verification_timeout_ms: int = Field(500, ge=100, le=60_000)
    """Timeout of one such request, and so the longest delay that a frozen agent adds to an ordinary commit."""

    outcome_request_timeout_ms: int = Field(10_000, ge=1000, le=600_000)
    """For one question of what became of guarded commits: the agent reads up to a quarter of a gigabyte of log."""

    max_reconnect_delay_ms: int = Field(200, ge=10, le=10_000)
    """Longest such pause: part of the clients' stall when a server comes back without a change of the register."""

    standby_probe_interval_ms: int = Field(500, ge=10, le=60_000)
    """Between two looks for standbys that nobody reads from because they failed, to be probed without a client."""

    client_login_timeout_ms: int = Field(60_000, ge=1000, le=600_000)
    """For a client to prove who it is (PostgreSQL's authentication_timeout)."""

    session_restore_timeout_ms: int = Field(5000, ge=100, le=600_000)
    """For a fresh server to take over a session's settings and prepared statements."""

    max_retryable_read_ms: int = Field(5000, ge=0, le=600_000)
    """A read that had run for longer when its server was lost is not asked again: it may be what the server died of."""

    dead_peer_timeout_ms: int = Field(5000, ge=500, le=600_000)
    """A server's host that acknowledges no bytes for this long is gone, should the register not say so before."""

    catalog_check_interval_ms: int = Field(500, ge=1, le=60_000)
    """Interval at which a busy database is checked for new objects that change session state."""

    switchover_idle_threshold_ms: int = Field(150, ge=0, le=10_000)
    """A server that its client has not used for this long after a switchover was announced is let go."""

    release_window_ms: int = Field(250, ge=0, le=10_000)
    """Over this time: hundreds of sessions that end in one moment would make the others wait."""

    release_interval_ms: int = Field(10, ge=1, le=1000)
    """In steps of this length."""

    pause_poll_interval_ms: int = Field(50, ge=1, le=1000)
    """Between two looks whether sessions of a database that a person pauses have ended what they had begun."""

    retry_hint_ms: int = Field(1000, ge=100, le=600_000)
    """What a refused client is told to wait before it tries again; spread from half to one and a half times."""

    lsn_poll_interval_ms: int = Field(250, ge=10, le=10_000)
    """Between two questions to a server how far its log is, while nobody needs to know at once."""

    lsn_poll_timeout_ms: int = Field(1000, ge=50, le=60_000)
    """For one answer to that; a standby that takes longer is not read from."""

    min_lsn_poll_interval_ms: int = Field(2, ge=0, le=1000)
    """At least between two of them, however much is written."""

    fast_poll_window_ms: int = Field(200, ge=0, le=10_000)
    """For so long after something was written a standby that lacks it is asked more often,"""

    fast_poll_interval_ms: int = Field(5, ge=1, le=1000)
    """which is then."""

    max_concurrent_standby_connects: int = Field(4, ge=1, le=100)
    """Connections to one standby that are opened at the same time for reads of the writable port."""
