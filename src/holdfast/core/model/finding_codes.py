"""The codes of all findings, with their runbooks. Scripts and alerts use the codes, so they must not change."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Final


class Area(StrEnum):
    """The subcommand of ``holdfast check`` that selects a finding."""

    NOW = "now"
    SETUP = "setup"
    TUNING = "tuning"


@dataclass(frozen=True, slots=True)
class CodeGroup:
    """Codes, separated by spaces, that share a page of the manual and a remedy for findings without a hint."""

    codes: str
    area: Area
    page: str
    remedy: str
    """Its last sentence names a command, and also completes the hints that name none."""
    is_symptom: bool = False
    """True if another finding usually explains these, even a less severe one."""

    @property
    def next_step(self) -> str:
        return self.remedy.rpartition(". ")[2]


_SERVICE_LOGS: Final = "On that host, run `journalctl -u 'holdfast-*' -n 50`."
SERVER_LOG_COMMAND: Final = "`tail /var/lib/holdfast/data.holdfast/log/*` (beside postgres.data_dir)"

GROUPS: Final = (
    CodeGroup(
        "dead unreachable hung no_primary",
        Area.NOW,
        "runbooks/primary-outage.md",
        "Do not promote a standby by hand. `holdfast check failover` shows what a failover needs.",
    ),
    CodeGroup(
        "inodes temp_files archiver region_slot standby_slot slot wal_size data_growth disk_filling disk_full "
        "writes_restricted volume_at_ceiling volume_not_grown snapshot_not_removed snapshot_unavailable helper_stopped",
        Area.NOW,
        "runbooks/disk-exhaustion.md",
        "Free space or enlarge the volume. Do not remove files from pg_wal. On that host, run `df -h` and `df -i`.",
    ),
    CodeGroup(
        "operator_required process_failing storage_stalled process_stopped agent_unreachable dcs_not_writable "
        "ha_loop_stalled proxy_unavailable configuration_invalid locale_missing tablespace_missing not_a_member "
        "promoted_externally repair_failing rebuild_blocked restart_required standby_ahead wal_unverified "
        "policy_unreadable component_missing rehearsal_failed server_failing",
        Area.NOW,
        "runbooks/findings.md",
        _SERVICE_LOGS,
    ),
    CodeGroup(
        "region_fenced region_promotion_pending region_diverged region_unpaired region_unreachable region_slot_lost "
        "region_not_streaming region_lag",
        Area.NOW,
        "runbooks/findings.md",
        "Run `holdfast region status` in both regions.",
    ),
    CodeGroup(
        "prepared_transaction",
        Area.NOW,
        "runbooks/client-errors.md",
        "Ask its transaction manager first: if the other participants committed, use `COMMIT PREPARED` instead.",
    ),
    CodeGroup(
        "lock_holder",
        Area.NOW,
        "runbooks/high-latency.md",
        "End the blocking transaction, and set idle_in_transaction_session_timeout and lock_timeout. "
        "`holdfast traffic activity` shows the queue.",
    ),
    CodeGroup(
        "crashing_query large_backend memory_low connections_exhausted",
        Area.NOW,
        "runbooks/memory-and-connections.md",
        "Reduce the number of connections, or the memory that their statements use. "
        "`holdfast traffic activity` shows the sessions.",
    ),
    CodeGroup(
        "xid_wraparound multixact_wraparound sequence_limit",
        Area.TUNING,
        "admin/advice.md",
        "`holdfast check tuning` shows the current state.",
    ),
    CodeGroup(
        "logins_failing statements_failing procedure_interrupted",
        Area.NOW,
        "runbooks/client-errors.md",
        "Look for the last release, migration, or change of a privilege or setting. "
        "`holdfast incident events` lists the changes made through Holdfast.",
    ),
    CodeGroup(
        "replay_paused replay_delayed replay_conflict wal_receive_stalled replay_stalled write_burst slow_receive "
        "slow_replay wal_receive_lag replay_backlog not_streaming",
        Area.NOW,
        "runbooks/rising-lag.md",
        f"Check the standby's network and storage. On its host, run {SERVER_LOG_COMMAND}.",
    ),
    CodeGroup(
        "slow_storage",
        Area.NOW,
        "runbooks/disk-exhaustion.md",
        "Check the volume's IOPS limit. On that host, run `iostat -x 1` and `journalctl -k`.",
    ),
    CodeGroup(
        "temp_file_spill",
        Area.NOW,
        "runbooks/high-latency.md",
        "Add an index that avoids the sort or hash, or raise work_mem for that statement's role. "
        "`holdfast traffic queries` lists the statements.",
    ),
    CodeGroup(
        "expensive_query slow_synchronous_standby",
        Area.NOW,
        "runbooks/high-latency.md",
        "Tune the query, or check the standby that the finding names. `holdfast traffic activity` shows the waits.",
    ),
    CodeGroup(
        "long_query identical_queries full_scan",
        Area.NOW,
        "runbooks/findings.md",
        "Find the statements with `holdfast traffic queries`, and examine them with EXPLAIN.",
    ),
    CodeGroup(
        "checkpoint",
        Area.NOW,
        "runbooks/high-latency.md",
        "Make checkpoints rarer with `holdfast config set max_wal_size=SIZE`, or raise the volume's IOPS limit.",
    ),
    CodeGroup(
        "archiver_failing archiver_stalled wal_archive_failing wal_archive_lagging wal_archive_gap slot_lost "
        "impostor_standby worker_down worker_unresponsive service_failed background_unresponsive check_failed",
        Area.NOW,
        "runbooks/findings.md",
        _SERVICE_LOGS,
    ),
    CodeGroup(
        "writes_blocked replication_stalled peer_unreachable zone_redundancy_lost cluster_degraded",
        Area.NOW,
        "runbooks/findings.md",
        "Restore the missing standbys or voters. `holdfast check failover` shows what a failover needs.",
        is_symptom=True,
    ),
    CodeGroup(
        "io_saturated",
        Area.NOW,
        "runbooks/disk-exhaustion.md",
        "Tune the busiest query, or raise the volume's IOPS limit. `holdfast traffic queries` ranks the queries.",
        is_symptom=True,
    ),
    CodeGroup(
        "cpu_saturated",
        Area.NOW,
        "runbooks/high-latency.md",
        "Tune the busiest query, limit its traffic class, or add CPUs. `holdfast traffic queries` ranks the queries.",
        is_symptom=True,
    ),
    CodeGroup(
        "pool_exhausted login_storm",
        Area.NOW,
        "runbooks/memory-and-connections.md",
        "Look for a lock or a slow query first. `holdfast traffic activity` shows what the sessions wait for.",
        is_symptom=True,
    ),
    CodeGroup(
        "clients_interrupted",
        Area.NOW,
        "runbooks/client-errors.md",
        "Look for a lock or a slow query first. `holdfast traffic activity` shows what the sessions wait for.",
        is_symptom=True,
    ),
    CodeGroup(
        "circuit_open reads_excluded admission_limited proxy_reconnecting",
        Area.NOW,
        "runbooks/findings.md",
        "The proxy lifts the restriction when its cause has ended. `holdfast check now` shows the current causes.",
        is_symptom=True,
    ),
    CodeGroup(
        "limited_redundancy",
        Area.NOW,
        "runbooks/findings.md",
        "Declare more hosts, and run `holdfast apply FILE`.",
    ),
    CodeGroup(
        "cluster_creating component_slow not_examined proxy_not_checked",
        Area.NOW,
        "runbooks/findings.md",
        "Run `holdfast check setup`, which tests each connection.",
    ),
    CodeGroup(
        "game_day region_promoted primary_degraded policy_changed",
        Area.NOW,
        "runbooks/findings.md",
        "See `holdfast incident events` for that time.",
    ),
    CodeGroup(
        "durability_setting durability_opt_out unlogged_tables commit_warning_hidden region_asynchronous",
        Area.SETUP,
        "runbooks/findings.md",
        "Remove the setting, unless the data may be lost in a failover. Confirm the change with `holdfast check`.",
    ),
    CodeGroup(
        "config_rejected config_not_copied reload_failed settings_need_restart restart_needed setting_overridden "
        "parameter_raised hba_edited unreadable_file upkeep_failed zone_not_applied collation_version_mismatch "
        "agent_token_invalid certificate_expiring",
        Area.SETUP,
        "runbooks/findings.md",
        "After the change, run `systemctl reload holdfast-agent` (or holdfast-proxy) on that host. "
        "Confirm the change with `holdfast check`.",
    ),
    CodeGroup(
        "pending_restart",
        Area.SETUP,
        "runbooks/findings.md",
        "Find the origin of the change with `holdfast config history`.",
    ),
    CodeGroup(
        "repository_unusable wal_retention_failed configuration_not_stored backup_job_failed "
        "backup_verification_failed backup_overdue backup_restore_too_slow",
        Area.SETUP,
        "runbooks/findings.md",
        "Run `holdfast backup list` and, on that host, `journalctl -u holdfast-agent`.",
    ),
    CodeGroup(
        "delayed_standby_stalled",
        Area.SETUP,
        "runbooks/findings.md",
        _SERVICE_LOGS,
    ),
    CodeGroup(
        "consumer_direct",
        Area.SETUP,
        "admin/cdc.md",
        "Let the consumer use a replication connection to a proxy's read-write port, which `holdfast status` shows.",
    ),
    CodeGroup(
        "consumer_stalled slot_not_ready",
        Area.SETUP,
        "admin/cdc.md",
        "See `holdfast status slots`, and make the consumer catch up.",
    ),
    CodeGroup(
        "holdfast_versions postgresql_versions etcd_versions etcd_version postgresql_programs backup_engine "
        "discovery agent proxy region connection tls certificate_files certificate_expiry clock_skew open_files "
        "memory_overcommit disk_space disk_inodes disk_encryption backup_repository etcd_health etcd_alarms "
        "etcd_size etcd_permissions etcd_authentication etcd_members reserved_capacity not_checked",
        Area.SETUP,
        "admin/doctor.md",
        "`holdfast check setup` repeats this check.",
    ),
    CodeGroup(
        "xmin_horizon autovacuum_disabled vacuum_debt "
        "stale_statistics table_bloat index_bloat invalid_index duplicate_index unused_index missing_index "
        "shared_buffers hot_rows checkpoints write_headroom partitioning sharding scheduled_checks",
        Area.TUNING,
        "admin/advice.md",
        "`holdfast check tuning` shows the current state.",
    ),
)
"""Causes precede their effects."""

CODES: Final = {code: group for group in GROUPS for code in group.codes.split()}
_RANKS: Final = {code: rank for rank, code in enumerate(CODES)}
_OTHER_VERSION: Final = CodeGroup("", Area.NOW, "runbooks/findings.md", _SERVICE_LOGS)


def get_group(code: str) -> CodeGroup:
    """Return the group of any code, because a process of another version may report one that is not listed."""
    return CODES.get(code, _OTHER_VERSION)


def get_rank(code: str) -> int:
    return _RANKS.get(code, len(_RANKS))
