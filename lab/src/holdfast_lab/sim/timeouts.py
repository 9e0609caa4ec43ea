"""Timeouts for simulated agents: coarser than in production, so that a run takes fewer steps."""

from holdfast.core.config.timeouts import Timeouts


class _SimulatedTimeouts(Timeouts):
    storage_probe_interval_ms = 10_000
    slow_connect_threshold_ms = 1500
    slow_commit_threshold_ms = 1500
    loop_interval_ms = 600
    busy_loop_interval_ms = 40
    walreceiver_exit_timeout_ms = 100
    max_phase_backoff_ms = 20_000
    quorum_reload_wait_ms = 100
    switchover_notice_ms = 50
    probe_interval_ms = 1200
    slot_check_interval_ms = 10_000
    min_retry_delay_ms = 250
    max_retry_delay_ms = 4000
    fence_timeout_ms = 1000


SIMULATED_TIMEOUTS = _SimulatedTimeouts(
    heartbeat_interval_ms=600,
    unreachable_timeout_ms=1800,
    hang_timeout_ms=3000,
    peer_timeout_ms=400,
    election_grace_ms=150,
    leader_restart_grace_ms=1500,
    election_timeout_ms=2000,
    promotion_timeout_ms=3000,
    discard_wal_grace_ms=1500,
    failover_cooldown_ms=1500,
    standby_removal_timeout_ms=3000,
    switchover_drain_timeout_ms=400,
    switchover_stop_timeout_ms=2000,
    rejoin_timeout_ms=5000,
    probe_timeout_ms=1000,
    stop_timeout_ms=3000,
    agent_statement_timeout_ms=1000,
    dcs_request_timeout_ms=1000,
    dcs_watch_timeout_ms=2000,
    node_lease_s=6,
    read_lease_ms=1200,
    proxy_lease_s=2,
)
