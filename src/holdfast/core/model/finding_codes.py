"""The codes of findings, with their runbooks. Scripts and alerts use the codes, so they must not change.

This module lists the codes that the core, or more than one feature, uses. A feature lists its own in ``GROUPS`` of its
part ``finding_codes``, and `holdfast.core.model.findings` merges the tables.
"""

from dataclasses import dataclass, replace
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

    rank: int
    """Lower ranks are shown first, and so are earlier codes of a group. Causes precede their effects."""
    codes: str
    area: Area
    page: str
    remedy: str
    """Its last sentence names a command, and also completes the hints that name none."""
    is_symptom: bool = False
    """True if another finding usually explains these, even a less severe one."""
    effects: str = ""
    """Codes, separated by spaces, that a serious finding of this group explains if they have the same subject."""

    @property
    def next_step(self) -> str:
        return self.remedy.rpartition(". ")[2]


SERVICE_LOGS: Final = "On that host, run `journalctl -u 'holdfast-*' -n 50`."
SERVER_LOG_COMMAND: Final = "`tail /var/lib/holdfast/data.holdfast/log/*` (beside postgres.data_dir)"
_STORAGE_EFFECTS: Final = "server_failing check_failed not_streaming wal_receive_stalled"

# Other groups share the runbook and the remedy of these.
OUTAGE: Final = CodeGroup(
    100,
    "dead unreachable hung",
    Area.NOW,
    "runbooks/primary-outage.md",
    "Do not promote a standby by hand. `holdfast check failover` shows what a failover needs.",
)
DISK_SPACE: Final = CodeGroup(
    210,
    "disk_full",
    Area.NOW,
    "runbooks/disk-exhaustion.md",
    "Free space or enlarge the volume. Do not remove files from pg_wal. On that host, run `df -h` and `df -i`.",
)
LAG: Final = CodeGroup(
    1000,
    "replay_paused replay_delayed replay_conflict wal_receive_stalled replay_stalled",
    Area.NOW,
    "runbooks/rising-lag.md",
    f"Check the standby's network and storage. On its host, run {SERVER_LOG_COMMAND}.",
)
LATENCY: Final = CodeGroup(
    1300,
    "expensive_query",
    Area.NOW,
    "runbooks/high-latency.md",
    "Tune the query, or check the standby that the finding names. `holdfast traffic activity` shows the waits.",
)
SERVICE_FAILURE: Final = CodeGroup(
    1600,
    "archiver_failing archiver_stalled",
    Area.NOW,
    "runbooks/findings.md",
    SERVICE_LOGS,
)
REDUNDANCY: Final = CodeGroup(
    1710,
    "replication_stalled peer_unreachable zone_redundancy_lost",
    Area.NOW,
    "runbooks/findings.md",
    "Restore the missing standbys or voters. `holdfast check failover` shows what a failover needs.",
    is_symptom=True,
)
INCOMPLETE_CHECK: Final = CodeGroup(
    2410,
    "component_slow not_examined proxy_not_checked",
    Area.NOW,
    "runbooks/findings.md",
    "Run `holdfast check setup`, which tests each connection.",
)
DURABILITY: Final = CodeGroup(
    2600,
    "durability_setting durability_opt_out unlogged_tables commit_warning_hidden durability_not_examined",
    Area.SETUP,
    "runbooks/findings.md",
    "Remove the setting, unless the data may be lost in a failover. Confirm the change with `holdfast check`.",
)
CONFIGURATION: Final = CodeGroup(
    2700,
    "config_rejected",
    Area.SETUP,
    "runbooks/findings.md",
    "After the change, run `systemctl reload holdfast-agent` (or holdfast-proxy) on that host. "
    "Confirm the change with `holdfast check`.",
)
SETUP_CHECK: Final = CodeGroup(
    3300,
    "holdfast_versions",
    Area.SETUP,
    "admin/doctor.md",
    "`holdfast check setup` repeats this check.",
)
TUNING_CHECK: Final = CodeGroup(
    3410,
    "missing_index",
    Area.TUNING,
    "admin/advice.md",
    "`holdfast check tuning` shows the current state.",
)

GROUPS: Final = (
    CodeGroup(
        50,
        "host_unreachable",
        Area.NOW,
        "runbooks/findings.md",
        "Check the power and the network of the host. `holdfast check failover` shows what a failover needs.",
    ),
    OUTAGE,
    replace(DISK_SPACE, effects=_STORAGE_EFFECTS),
    CodeGroup(
        290,
        "storage_stalled",
        Area.NOW,
        "runbooks/findings.md",
        SERVICE_LOGS,
        effects=f"ha_loop_stalled {_STORAGE_EFFECTS}",
    ),
    CodeGroup(
        300,
        "operator_required process_failing process_stopped agent_unreachable dcs_not_writable "
        "ha_loop_stalled proxy_unavailable configuration_invalid locale_missing tablespace_missing not_a_member "
        "promoted_externally repair_failing rebuild_blocked restart_required standby_ahead wal_unverified "
        "policy_unreadable component_missing rehearsal_failed server_failing",
        Area.NOW,
        "runbooks/findings.md",
        SERVICE_LOGS,
    ),
    CodeGroup(
        600,
        "lock_holder",
        Area.NOW,
        "runbooks/high-latency.md",
        "End the blocking transaction, and set idle_in_transaction_session_timeout and lock_timeout. "
        "`holdfast traffic activity` shows the queue.",
    ),
    CodeGroup(
        700,
        "crashing_query large_backend memory_low connections_exhausted",
        Area.NOW,
        "runbooks/memory-and-connections.md",
        "Reduce the number of connections, or the memory that their statements use. "
        "`holdfast traffic activity` shows the sessions.",
    ),
    LAG,
    replace(LAG, rank=1020, codes="wal_receive_lag replay_backlog"),
    LATENCY,
    CodeGroup(
        1500,
        "checkpoint",
        Area.NOW,
        "runbooks/high-latency.md",
        "Make checkpoints rarer with `holdfast config set max_wal_size=SIZE`, or raise the volume's IOPS limit.",
    ),
    SERVICE_FAILURE,
    replace(
        SERVICE_FAILURE,
        rank=1630,
        codes="impostor_standby worker_down worker_unresponsive service_failed background_unresponsive check_failed",
    ),
    REDUNDANCY,
    replace(REDUNDANCY, rank=1720, codes="cluster_degraded"),
    CodeGroup(
        1800,
        "io_saturated",
        Area.NOW,
        "runbooks/disk-exhaustion.md",
        "Tune the busiest query, or raise the volume's IOPS limit. `holdfast traffic activity` ranks the queries.",
        is_symptom=True,
    ),
    CodeGroup(
        1900,
        "cpu_saturated",
        Area.NOW,
        "runbooks/high-latency.md",
        "Tune the busiest query, limit its traffic class, or add CPUs. `holdfast traffic activity` ranks the queries.",
        is_symptom=True,
    ),
    CodeGroup(
        2000,
        "pool_exhausted login_storm",
        Area.NOW,
        "runbooks/memory-and-connections.md",
        "Look for a lock or a slow query first. `holdfast traffic activity` shows what the sessions wait for.",
        is_symptom=True,
    ),
    CodeGroup(
        2200,
        "circuit_open reads_excluded admission_limited proxy_reconnecting",
        Area.NOW,
        "runbooks/findings.md",
        "The proxy lifts the restriction when its cause has ended. `holdfast check now` shows the current causes.",
        is_symptom=True,
    ),
    CodeGroup(
        2300,
        "limited_redundancy",
        Area.NOW,
        "runbooks/findings.md",
        "Declare more hosts, and run `holdfast apply FILE`.",
    ),
    INCOMPLETE_CHECK,
    DURABILITY,
    CONFIGURATION,
    replace(
        CONFIGURATION,
        rank=2720,
        codes="reload_failed settings_need_restart restart_needed setting_overridden parameter_raised hba_edited "
        "unreadable_file upkeep_failed zone_not_applied collation_version_mismatch agent_token_invalid "
        "certificate_expiring sidecar_impaired",
    ),
    SETUP_CHECK,
    TUNING_CHECK,
)
