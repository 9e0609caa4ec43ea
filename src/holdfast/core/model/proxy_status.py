"""The JSON document that a proxy serves as ``/status``.

Readers do not validate it. Declare a new key as `NotRequired`, because a proxy of the previous release lacks it.
"""

from typing import Any, NotRequired, TypedDict

_OfClass = TypedDict("_OfClass", {"class": str})
"""The name of a traffic class. The key is a keyword, so a class statement cannot declare it."""


class OpenFilesStatus(TypedDict):
    """The limit on open files, and the number that the settings need."""

    limit: int
    needed: int


class VirtualAddressStatus(TypedDict):
    """The state of ``holdfast run vip`` on the proxy's host. ``problem`` says why it could not hold the address."""

    is_holder: bool
    problem: str | None
    blocked_path: NotRequired[list[str]]
    """The addresses of the sender and the receiver, if the ``problem`` is that VRRP packets do not arrive."""


class PendingLoginStatus(TypedDict):
    """Connections that have not logged in yet."""

    connections: int
    evicted: int


class BudgetStatus(TypedDict):
    """Requests that count toward the objectives. Each of ``records`` is a serialized `BudgetRecord`."""

    requests: int
    bad_requests: dict[str, int]
    records: list[dict[str, object]]


class DatabaseStatus(TypedDict):
    """Totals of one database."""

    transactions: int
    transaction_ms: float
    wait_ms: float


class ClientErrorStatus(TypedDict):
    """A serialized `ClientErrors`, and ``totals`` by database and SQLSTATE."""

    errors: list[dict[str, object]]
    transactions: dict[str, dict[str, float]]
    totals: dict[str, dict[str, int]]


class ClassCounterStatus(TypedDict):
    """Totals of one traffic class on one port."""

    held: int
    refused: int
    unknown: int
    rolled_back: int


class PortCounterStatus(TypedDict):
    """Totals of one port."""

    statements_held: int
    holds_failed: int
    statements_shed: int
    servers_opened: int
    servers_refused: int
    servers_lost: int
    idle_servers_closed: int
    reads_retried: int
    outcomes_unknown: int
    transactions_lost: int
    cancels: int
    sessions_timed_out: int
    classes: dict[str, ClassCounterStatus]


class HistogramStatus(TypedDict):
    """Latencies of requests. ``counts`` is not cumulative over the buckets."""

    counts: list[int]
    sum_s: float
    failed_service: int
    failed_client: int


class LatencyStatus(TypedDict):
    """The buckets' upper bounds, and the histograms by port and traffic class."""

    bounds_s: list[float]
    ports: dict[str, dict[str, HistogramStatus]]


class TracingStatus(TypedDict):
    """The export of traces."""

    enabled: bool
    rate_limited: int


class PoolStatus(_OfClass):
    """One pool of server connections."""

    user: str
    database: str
    open: int
    idle: int
    waiting: int
    size: int
    capped_by_server: bool
    use_percent: int
    nearly_full: bool


class BreakerStatus(TypedDict):
    """The circuit breaker of one server. ``since_ms`` is None while it is closed."""

    node: str
    epoch: int
    state: str
    failures: int
    since_ms: int | None


class QuarantineStatus(TypedDict):
    """One quarantined query."""

    id: str
    state: str
    rule: str
    epochs: list[int]
    limit: int
    in_flight: int
    waiting: int
    refused: int


class ThrottleLimitStatus(_OfClass):
    """The limit of a query or, if ``query`` is None, of a class. `ThrottlingStatus` adds ``port``."""

    query: str | None
    rule: str
    cost_ms: int | None
    limit: float
    running: int
    waiting: int
    port: NotRequired[str]


class PortThrottleStatus(TypedDict):
    """The throttling of one port."""

    mode: str
    cpus: float
    requeues: int
    limits: list[ThrottleLimitStatus]


class ThrottlingStatus(PortThrottleStatus):
    """The throttling of all ports."""

    burst_waits: int


class ReplicationStatus(TypedDict):
    """Replication connections, and their output that waits for the quorum."""

    connections: int
    held_bytes: int
    held_ms: float


class StandbyReadStatus(TypedDict):
    """One standby as a destination of reads."""

    node: str
    eligible: bool
    lag_ms: int | None
    replay_lsn: str | None
    exclusions: int
    reads: int
    connections: int


class ReadCounterStatus(TypedDict):
    """Totals of read routing."""

    on_standbys: int
    on_primary_not_replayed: int
    on_primary_no_standby: int
    on_primary_busy: int
    retried_on_primary: int
    waited: int
    wait_timeouts: int
    samples: int


class ReadStatus(ReadCounterStatus):
    """The state of read routing."""

    standbys: list[StandbyReadStatus]


class CanaryReadStatus(TypedDict):
    """Reads during a canary. Each of ``counts`` is [fingerprint, is canary, bucket, reads so far]."""

    canary_id: str
    series: str
    node: str
    share_percent: float
    counts: list[list[Any]]


class StaleCacheStatus(TypedDict):
    """The cache of stale results of one port."""

    entries: int
    size_bytes: int
    hits: int


class CommitTrackingStatus(TypedDict):
    """Tracked commits, and the outcomes of interrupted ones."""

    enabled: bool
    commits: int
    resolved_committed: int
    resolved_aborted: int
    pending_lookups: int


class ReplayStatus(TypedDict):
    """Results of transaction replay. ``ineligible`` is keyed by reason."""

    replayed: int
    mismatched: int
    abandoned: int
    ineligible: dict[str, int]
    recorded_bytes: int


class RampStatus(TypedDict):
    """A running ramp. ``server`` is a serialized `ServerLoad`."""

    percent: int
    limit: int
    baseline: int
    epoch: int
    step_ms: int
    since_ms: int
    window_s: int
    held: bool
    server: dict[str, float | None]
    saturation_signals: list[str]
    min_duration_s: NotRequired[int]
    extra_slots: NotRequired[int]


class ShedStatus(TypedDict):
    """The shedding of non-essential work after the failover that began ``epoch``."""

    epoch: int
    classes: list[str]
    since_ms: int
    min_duration_s: int
    rejected: int


class ClassQueueStatus(TypedDict):
    """Statements of one traffic class in admission control."""

    in_flight: int
    waiting: int
    over_quota: int
    refused: int


class AdmissionStatus(TypedDict):
    """Admission control of one port."""

    limit: int | None
    in_flight: int
    waiting: int
    recent_waiting: int
    recent_rejected: int
    baseline: int
    baseline_ms: float | None
    ramp: RampStatus | None
    shed: NotRequired[ShedStatus | None]
    classes: dict[str, ClassQueueStatus]


class WorkerStatus(TypedDict):
    """One worker process."""

    number: int
    pid: int | None
    restarts: int
    clients: int
    responsive: bool


class ProxyStatus(TypedDict):
    """The whole document.

    ``servers`` is keyed by node, ``databases`` by name, and the other mappings by port (``write`` or ``read``).
    Each of ``findings`` is a serialized `Finding`, and ``rehearsals`` a `RehearsalReport`.
    Only a proxy with several workers has ``workers``.
    """

    version: str
    cluster: str
    open_files: OpenFilesStatus
    serving: bool
    dcs_connected: bool
    dcs_outage_ms: int | None
    read_lease_lapse_ms: NotRequired[int | None]
    phase: str | None
    epoch: int
    primary: str | None
    switchover_target: str | None
    findings: list[dict[str, object]]
    rehearsals: NotRequired[dict[str, object]]
    virtual_address: NotRequired[VirtualAddressStatus]
    clients: int
    unauthenticated: PendingLoginStatus
    login_storm_waiters: int
    held: dict[str, int]
    servers: dict[str, int]
    slo: BudgetStatus
    databases: dict[str, DatabaseStatus]
    client_errors: ClientErrorStatus
    counters: dict[str, PortCounterStatus]
    latency: LatencyStatus
    tracing: TracingStatus
    pools: dict[str, list[PoolStatus]]
    breakers: list[BreakerStatus]
    quarantine: list[QuarantineStatus]
    throttling: ThrottlingStatus
    breakers_opened: int
    replication: ReplicationStatus
    reads: ReadStatus
    canary: CanaryReadStatus | None
    stale_results: dict[str, StaleCacheStatus]
    durability_opt_outs: list[str]
    commit_tracking: CommitTrackingStatus
    transaction_replay: ReplayStatus
    admission: dict[str, AdmissionStatus]
    workers: NotRequired[list[WorkerStatus]]
