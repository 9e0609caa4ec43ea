"""What a drill found, as the object that ``--json`` writes. Durations are milliseconds."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime

from pydantic import BaseModel, ConfigDict, Field, JsonValue, NonNegativeFloat

from holdfast.incident.phases import PHASES
from holdfast.model.event import Event


class _ResultModel(BaseModel):
    model_config = ConfigDict(frozen=True, extra="forbid")


class DrillClusterInfo(_ResultModel):
    """The cluster that was tried."""

    nodes: int
    durability: str
    postgresql: str
    etcd: str


class PhaseDurations(_ResultModel):
    """How long each part of the failover took; a part whose end nobody recorded is 0."""

    detect: NonNegativeFloat = 0.0
    recruit: NonNegativeFloat = 0.0
    choose: NonNegativeFloat = 0.0
    promote: NonNegativeFloat = 0.0
    barrier: NonNegativeFloat = 0.0
    reroute: NonNegativeFloat = 0.0

    def in_order(self) -> list[tuple[str, float]]:
        """Name and duration of each, in order of time."""
        return [(name, getattr(self, name)) for name in PHASES]


class WriteStats(_ResultModel):
    """What became of the writes. ``lost`` and those after it are None if no primary was there to be asked."""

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
    """Missing, of sessions that had lowered synchronous_commit."""
    failed_in_flight: int = 0
    failed_later: int = 0
    sqlstates: dict[str, int] = {}


class LostTransactionStats(_ResultModel):
    """The list of what was lost, and the rows of it, held against what the clients know."""

    known: int
    """Transactions that their clients were told of (committed, or prepared), and that the new primary does not have."""
    listed: int
    """Transactions in the list, those included whose clients got no answer."""
    matched: int
    """Known ones that are listed: must be all of them."""
    salvaged_rows: int
    """Rows of the listed ones that were read, or rather what was done to them."""
    wrong_rows: int
    """Rows that differ from what a client wrote, are missing, or were written by nobody: must be 0."""
    unexpected: int = 0
    """Listed ones that no client knows of: must be 0."""
    unrestored_rows: int = 0
    """Rows that the script, read and run by the drill, did not bring back: must be 0."""
    kinds: dict[str, int] = {}
    """The lost ones of the clients that keep books, by what they did."""


class DrillReadStats(_ResultModel):
    """What became of the reads on the read-only port."""

    answered: int
    errors: int


class DrillConnectionStats(_ResultModel):
    """What became of the client connections; ``dropped`` counts all that were closed on their client."""

    clients: int
    idle: int
    dropped: int
    dropped_writers: int = 0
    dropped_readers: int = 0
    dropped_idle: int = 0
    failed_connects: int = 0


class CriticalClientStats(_ResultModel):
    """What the critical clients felt in one half of a drill of overload, when the trouble had lasted for a while."""

    tps_ratio: NonNegativeFloat
    """Throughput, relative to what it was without the trouble."""
    p99_ratio: NonNegativeFloat
    """The same of the 99th percentile of the time that they waited."""
    refused: int
    """Statements that were not done since the trouble began."""
    stale: int = 0
    """Reads that showed less than their client had written, since then."""
    failovers: int
    tps: NonNegativeFloat
    p50_ms: NonNegativeFloat
    p99_ms: NonNegativeFloat


class PeakServerLoad(_ResultModel):
    """The most that any server had at once, by its own count."""

    active: int
    """Statements of the drill's load."""
    connections: int
    max_connections: int
    """So many there may be, but for superusers."""

    @property
    def is_full(self) -> bool:
        """Whether one more client would have been refused."""
        return self.connections >= self.max_connections

    def __str__(self) -> str:
        return (
            f"a server itself counted at most {self.active} statements of clients at once, and {self.connections} of "
            f"{self.max_connections} connections"
        )


class RampStepResult(_ResultModel):
    """What a proxy said that it lets in, from so long after the loss of the primary."""

    after_ms: float
    limit: int
    peak_active: int | None
    """The most that the new primary ran at once meanwhile, without long ones; None: it was not asked in that time."""


class RampResult(_ResultModel):
    """The loss of a primary that does all it can, with no bound in the policy: the ramp alone protects the next one."""

    steps: tuple[RampStepResult, ...]
    peak_tps: NonNegativeFloat
    """Of all clients, before the loss."""
    recovery_ms: NonNegativeFloat | None
    """After the loss, when they had had 90 % of that for five seconds; None: not within a minute."""
    critical_refused: int
    failovers: int
    servers: PeakServerLoad


class OverloadTrialResult(_ResultModel):
    """A drill of overload tries the same load twice, without protection and with it."""

    critical: CriticalClientStats
    policy: dict[str, JsonValue]
    """What `holdfast policy set` was told."""
    servers: PeakServerLoad | None = None
    others_tps: NonNegativeFloat | None = None
    """What those who are not critical got done meanwhile: it is they who pay for the protection."""


class DrillResult(_ResultModel):
    """One run. The keys of the first block are fixed; tools of others read them."""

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
    """The page of the run, if one was written."""
    incident_reports: tuple[str, ...] = ()
    """The page of each failover that it caused, as `holdfast incident report` writes it."""

    problems: tuple[str, ...] = ()
    """Why it did not pass, a sentence each; empty if it passed."""
    variants: tuple[str, ...] = ()
    """What made this run harder than the plain one."""
    reads: DrillReadStats = DrillReadStats(answered=0, errors=0)
    availability: float = Field(1.0, ge=0, le=1)
    standbys_consistent: dict[str, bool] = {}
    """Whether each standby ended with the very rows of the primary."""
    started_at: datetime
    fault_at: datetime
    duration_ms: NonNegativeFloat = 0.0
    rate_per_s: float = 0.0
    fault: str = ""
    """What was broken, as a sentence; empty for the plain kill of the primary's PostgreSQL."""
    injected: bool = True
    """Whether it was seen from outside that the fault was there; a drill that could not be tried is *not run*."""
    evidence: tuple[str, ...] = ()
    """What was seen of each step, and when, relative to the first."""
    failovers: int | None = None
    """How many new epochs served."""
    stale_reads: int | None = None
    """Reads on the writable port that went back in time: must be 0."""
    split_brain_writes: int | None = None
    """Acknowledgements that prove two leaders at once: must be 0."""
    primary_reads: int = 0
    """Reads on the writable port that were answered."""
    primary_read_errors: int = 0
    lost_transactions: LostTransactionStats | None = None
    """None for a drill that may lose nothing."""
    no_loss_proven: bool | None = None
    """Whether the cluster itself says so (`holdfast lost show`): must not be true if something is lost. None: it was
    not asked, or did not answer."""
    capacity_tps: NonNegativeFloat | None = None
    """Of a drill of overload: what the server did at most. Critical clients ask for 30 % of it."""
    unprotected: OverloadTrialResult | None = None
    protected: OverloadTrialResult | None = None
    ramp: RampResult | None = None
    injection_ms: NonNegativeFloat = 0.0
    """How long the injection itself took; it is part of every time that is counted from the fault."""

    def to_json(self) -> str:
        """The object, indented, with a newline at the end."""
        return self.model_dump_json(indent=2) + "\n"


def find_rejoin_time_ms(events: Sequence[Event], node: str, *, epoch_before: int) -> float | None:
    """When the journal says that ``node`` was back as a standby, or None."""
    for event in events:
        is_rejoin = event.kind == "node.rejoined" and event.epoch > epoch_before
        if is_rejoin and event.detail.get("node", event.source) == node:
            return event.at_ms
    return None
