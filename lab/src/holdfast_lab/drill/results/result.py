"""Result of a drill, as printed by ``--json``. Durations are in milliseconds."""

from collections.abc import Sequence
from datetime import datetime

from pydantic import BaseModel, ConfigDict, Field, JsonValue, NonNegativeFloat

from holdfast.core.model.client_response import ClientResponse
from holdfast.core.model.event import Event
from holdfast.features.incident.phases import PHASES
from holdfast_lab.drill.results.measurement import Measurement


class _ResultModel(BaseModel):
    model_config = ConfigDict(frozen=True, extra="forbid")


class DrillClusterInfo(_ResultModel):
    """Size and software versions of the cluster under test."""

    nodes: int
    durability: str
    postgresql: str
    etcd: str


class PhaseDurations(_ResultModel):
    """Duration of each failover phase; 0 if no event marks the end of the phase."""

    detect: NonNegativeFloat = 0.0
    elect: NonNegativeFloat = 0.0
    choose: NonNegativeFloat = 0.0
    promote: NonNegativeFloat = 0.0
    barrier: NonNegativeFloat = 0.0
    reroute: NonNegativeFloat = 0.0

    def in_order(self) -> list[tuple[str, float]]:
        """Return (name, duration) pairs in chronological order."""
        return [(name, getattr(self, name)) for name in PHASES]


class OutcomeCounts(_ResultModel):
    """Outcomes of one form of write, as known to the clients."""

    acknowledged: int
    errors: int
    unknown: int


class WriteStats(_ResultModel):
    """Write outcomes. Counts that require the final table check are None if no primary was available."""

    acknowledged: int
    lost: int | None
    duplicated: int | None
    unknown: int
    errors: int
    altered: int | None = None
    false_errors: int | None = None
    unexpected_rows: int | None = None
    read_then_lost: int | None = None
    unknown_committed: int | None = None
    lost_async: int | None = None
    """Lost writes of sessions that had lowered synchronous_commit."""
    failed_in_flight: int = 0
    failed_later: int = 0
    sqlstates: dict[str, int] = {}
    transaction_blocks: OutcomeCounts | None = None
    single_statements: OutcomeCounts | None = None
    """The parts of the totals; None if no write had that form."""


class LostTransactionStats(_ResultModel):
    """Comparison of the cluster's lost transaction report with the clients' records."""

    known: int
    """Transactions acknowledged as committed or prepared that are missing on the new primary."""
    listed: int
    """Transactions in the report, including those whose client received no response."""
    matched: int
    """Known lost transactions that are in the report. Must equal `known`."""
    salvaged_rows: int
    """Row changes extracted for the reported transactions."""
    wrong_rows: int
    """Salvaged rows that are missing, differ from the client's, or were written by no client. Must be 0."""
    unexpected: int = 0
    """Reported transactions that no client issued. Must be 0."""
    unrestored_rows: int = 0
    """Rows still missing after the drill ran the salvage script. Must be 0."""
    kinds: dict[str, int] = {}
    """Lost transactions of the ledger clients, by kind of transaction."""


class DrillReadStats(_ResultModel):
    """Read outcomes on the read-only port."""

    answered: int
    errors: int


class DrillConnectionStats(_ResultModel):
    """Client connection counts. `dropped` is the total of connections that the client did not close itself."""

    clients: int
    idle: int
    dropped: int
    dropped_writers: int = 0
    dropped_readers: int = 0
    dropped_idle: int = 0
    failed_connects: int = 0


class CriticalClientStats(_ResultModel):
    """Steady-state statistics of the critical clients in one trial of an overload drill."""

    tps_ratio: NonNegativeFloat
    """Throughput relative to the baseline before the overload."""
    p99_ratio: NonNegativeFloat
    """99th percentile latency relative to the baseline."""
    refused: int
    """Statements rejected since the overload began."""
    stale: int = 0
    """Reads since the overload began that missed the client's own earlier write."""
    failovers: int
    tps: NonNegativeFloat
    p50_ms: NonNegativeFloat
    p99_ms: NonNegativeFloat


class PeakServerLoad(_ResultModel):
    """Highest load on any server, as reported by the server."""

    active: int
    """Largest number of statements that the drill's clients were running on one server at once."""
    connections: int
    max_connections: int
    """Connection limit for roles other than superusers."""

    @property
    def is_full(self) -> bool:
        return self.connections >= self.max_connections

    def __str__(self) -> str:
        return (
            f"peak server load was {self.active} concurrent client statements and {self.connections} of "
            f"{self.max_connections} connections"
        )


class RampStepResult(_ResultModel):
    """Concurrency limit that the proxy reported from `after_ms` after the primary failed."""

    after_ms: float
    limit: int
    peak_active: int | None
    """Peak concurrency on the new primary during the step, excluding long statements; None if it was not sampled."""


class RampResult(_ResultModel):
    """Failover with closed-loop clients, which keep the new primary at the limit of the ramp."""

    steps: tuple[RampStepResult, ...]
    peak_tps: NonNegativeFloat
    """Throughput of all clients before the failure."""
    recovery_ms: NonNegativeFloat | None
    """Time until throughput had been at 90 % of `peak_tps` for five seconds; None if it did not recover."""
    critical_refused: int
    failovers: int
    servers: PeakServerLoad


class OverloadTrialResult(_ResultModel):
    """One of the two trials of an overload drill: protection off or on."""

    critical: CriticalClientStats
    policy: dict[str, JsonValue]
    """Policy of the trial, in the format of `holdfast config policy set`."""
    scenario: str = ""
    """In a drill with several scenarios, the name of the one with the worst result, which these figures describe."""
    servers: PeakServerLoad | None = None
    others_tps: NonNegativeFloat | None = None
    """Throughput of the non-critical clients, which bear the cost of the protection."""


class DrillResult(_ResultModel):
    """Result of one run. The fields up to `report` are a stable interface for external tools."""

    drill: str
    seed: int
    passed: bool
    settings: str
    cluster: DrillClusterInfo
    rto_ms: NonNegativeFloat
    phases_ms: PhaseDurations
    writes: WriteStats
    connections: DrillConnectionStats
    old_primary: str
    new_primary: str | None
    rejoined: bool
    rejoin_ms: NonNegativeFloat | None
    report: str | None
    """Path of the HTML report, if one was written."""
    incident_reports: tuple[str, ...] = ()
    """Paths of the incident reports, one per failover."""
    reported_outage_ms: int | None = None
    """The longest outage in those reports: the cluster's own measurement of `rto_ms`."""
    slowest_client_ms: NonNegativeFloat | None = None
    """The longest stall of a single writer, whereas `rto_ms` ends with the first write of any."""

    problems: tuple[str, ...] = ()
    """Reasons why the run failed; empty if it passed."""
    targets: tuple[Measurement, ...] = ()
    """Durations, latencies and rates with their targets, which do not affect `passed`."""
    variants: tuple[str, ...] = ()
    """Stress conditions that were applied."""
    reads: DrillReadStats = DrillReadStats(answered=0, errors=0)
    availability: float = Field(1.0, ge=0, le=1)
    standbys_consistent: dict[str, bool] = {}
    """Per standby, true if it ended with the same rows as the primary."""
    started_at: datetime
    fault_at: datetime
    duration_ms: NonNegativeFloat = 0.0
    rate_per_s: float = 0.0
    fault: str = ""
    """Description of the fault; empty for the default crash of the primary's PostgreSQL."""
    injected: bool = True
    """True if the fault was confirmed from outside the cluster. Otherwise the drill counts as not run."""
    evidence: tuple[str, ...] = ()
    """Observations for each step, with times relative to the first fault."""
    failovers: int | None = None
    """Number of new epochs that became writable."""
    stale_reads: int | None = None
    """Reads on the read-write port that returned outdated data. Must be 0."""
    split_brain_writes: int | None = None
    """Acknowledged writes that prove that two primaries were active at once. Must be 0."""
    primary_reads: int = 0
    """Successful reads on the read-write port."""
    primary_read_errors: int = 0
    lost_transactions: LostTransactionStats | None = None
    """None for drills that allow no data loss."""
    client_responses: dict[ClientResponse, int] = {}
    """Commits in divergent WAL, by the response that the cluster has determined."""
    no_loss_proven: bool | None = None
    """True if `holdfast incident lost show` proves that nothing was lost; None if unknown. Must not be true after a
    loss.
    """
    capacity_tps: NonNegativeFloat | None = None
    """Measured server capacity in an overload drill. The critical clients' load is 30 % of it."""
    unprotected: OverloadTrialResult | None = None
    protected: OverloadTrialResult | None = None
    ramp: RampResult | None = None
    injection_ms: NonNegativeFloat = 0.0
    """Duration of the fault injection, which is included in every time measured from the fault."""

    def to_json(self) -> str:
        return self.model_dump_json(indent=2) + "\n"


def find_rejoin_time_ms(events: Sequence[Event], node: str, *, epoch_before: int) -> float | None:
    """Return the time of the event that records `node` rejoining as a standby, or None."""
    for event in events:
        is_rejoin = event.kind == "node.rejoined" and event.epoch > epoch_before
        if is_rejoin and event.detail.get("node", event.source) == node:
            return event.at_ms
    return None
