"""Timeouts and intervals of drills and local clusters."""

from pydantic import BaseModel, ConfigDict, Field

from holdfast.core.config.timeouts import CommandTimeouts


class DrillTimeouts(BaseModel):
    """Timeouts of a drill and its clients; not part of the cluster's configuration."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    healthy_timeout_s: float = Field(60.0, gt=0)
    """Time for the cluster to become healthy before the fault is injected."""
    host_command_timeout_s: float = Field(300.0, gt=0)
    """Time for a host to boot, to shut down or to run a command, and for a new cluster to form."""
    read_port_timeout_s: float = Field(15.0, gt=0)
    """Time for the drill's table to become visible through the read-only port."""
    warm_up_ms: int = Field(3000, ge=0)
    """Duration of the load before the fault, which gives the baseline."""
    fault_jitter_ms: int = Field(250, ge=0)
    """Largest seeded delay of the fault, so that runs hit different phases of the heartbeat."""
    settle_ms: int = Field(3000, ge=0)
    """Duration of the load after the new primary accepts writes."""
    event_flush_wait_ms: int = Field(1100, ge=0)
    """Delay before the event log is read for the last time; above ``max_event_flush_delay_ms``."""
    failover_timeout_s: float = Field(60.0, gt=0)
    """Time for a new primary to accept writes; twice ``hold_timeout_ms``."""
    rejoin_timeout_s: float = Field(300.0, gt=0)
    """Time for the former primary to rejoin as a standby, even if it is cloned."""
    recovery_timeout_s: float = Field(120.0, gt=0)
    """Time for the cluster to become healthy after several hosts have booted: a failover and a rejoin."""
    region_step_timeout_s: float = Field(120.0, gt=0)
    """Time for one step of a region drill, which may include a clone over the link between the regions."""
    starved_step_timeout_s: float = Field(600.0, gt=0)
    """Time for a cluster to form, fail over or rejoin a node with a twentieth of a CPU for each process."""
    soak_settle_timeout_s: float = Field(300.0, gt=0)
    """Time for the operations of ``soak`` to succeed after its schedule has ended, and for each other step."""
    soak_retry_interval_s: float = Field(3.0, gt=0)
    replay_timeout_s: float = Field(15.0, gt=0)
    """Time for a standby to catch up before its rows are compared."""
    statement_timeout_s: float = Field(45.0, gt=0)
    """Client-side timeout, longer than the proxy's longest hold. So is ``connect_timeout_s``."""
    connect_timeout_s: int = Field(40, ge=2)
    min_reconnect_delay_ms: int = Field(20, ge=1)
    max_reconnect_delay_ms: int = Field(500, ge=1)
    """Upper limit of the clients' back-off; below the stall that is being measured."""
    stop_timeout_s: float = Field(10.0, gt=0)
    """Time for the last statements to finish; the outcome of the rest is unknown."""
    sample_interval_ms: int = Field(100, ge=20)


class LocalTimeouts(CommandTimeouts):
    """Timeouts of a single-machine cluster (`holdfast up`, `holdfast demo`) and its supervisor."""

    min_restart_delay_ms: int = Field(200, ge=10, le=60_000)
    """Delay before the second restart of a process; doubled for each further one."""
    max_restart_delay_ms: int = Field(5000, ge=100, le=600_000)
    local_stop_timeout_ms: int = Field(30_000, ge=1000, le=600_000)
    """Time for a process to exit after SIGTERM, including PostgreSQL's shutdown checkpoint."""
    local_join_timeout_ms: int = Field(30_000, ge=0, le=3_600_000)
    """Time without progress for which `holdfast up` waits for the standbys once the primary is ready."""
    local_stagger_ms: int = Field(700, ge=0, le=60_000)
    """Head start of the first agent of a new cluster, whose data directory the others clone."""
    local_replay_timeout_ms: int = Field(2000, ge=0, le=60_000)
    """Time for standbys to replay a newly created role and database."""
    etcd_start_timeout_ms: int = 20_000
    etcd_stop_timeout_ms: int = 10_000
    """Time for etcd to exit after SIGTERM."""
    etcd_poll_interval_ms: int = 20
    shutdown_archive_timeout_s: int = 30
    """Time for which `holdfast down` waits until the last commits are archived."""
