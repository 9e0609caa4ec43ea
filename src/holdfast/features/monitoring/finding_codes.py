"""The codes of the findings that only this feature reports."""

from dataclasses import replace
from typing import Final

from holdfast.core.model.finding_codes import (
    DISK_SPACE,
    INCOMPLETE_CHECK,
    LAG,
    LATENCY,
    OUTAGE,
    REDUNDANCY,
    SETUP_CHECK,
    TUNING_CHECK,
    Area,
    CodeGroup,
)

GROUPS: Final = (
    replace(OUTAGE, rank=110, codes="no_primary"),
    replace(
        DISK_SPACE,
        rank=200,
        codes="inodes temp_files archiver region_slot standby_slot slot wal_size data_growth disk_filling",
        effects="disk_full",
    ),
    replace(
        DISK_SPACE,
        rank=220,
        codes="writes_restricted snapshot_not_removed snapshot_unavailable helper_stopped",
    ),
    CodeGroup(
        500,
        "prepared_transaction",
        Area.NOW,
        "runbooks/client-errors.md",
        "Ask its transaction manager first: if the other participants committed, use `COMMIT PREPARED` instead.",
    ),
    CodeGroup(
        800,
        "xid_wraparound multixact_wraparound sequence_limit",
        Area.TUNING,
        "admin/advice.md",
        "`holdfast check tuning` shows the current state.",
    ),
    CodeGroup(
        900,
        "logins_failing statements_failing procedure_interrupted",
        Area.NOW,
        "runbooks/client-errors.md",
        "Look for the last release, migration, or change of a privilege or setting. "
        "`holdfast incident events` lists the changes made through Holdfast.",
    ),
    replace(LAG, rank=1010, codes="write_burst slow_receive slow_replay"),
    replace(LAG, rank=1030, codes="not_streaming"),
    CodeGroup(
        1100,
        "slow_storage",
        Area.NOW,
        "runbooks/disk-exhaustion.md",
        "Check the volume's IOPS limit. On that host, run `iostat -x 1` and `journalctl -k`.",
    ),
    CodeGroup(
        1200,
        "temp_file_spill",
        Area.NOW,
        "runbooks/high-latency.md",
        "Add an index that avoids the sort or hash, or raise work_mem for that statement's role. "
        "`holdfast traffic activity` lists the statements.",
    ),
    replace(LATENCY, rank=1310, codes="slow_synchronous_standby"),
    replace(REDUNDANCY, rank=1700, codes="writes_blocked"),
    CodeGroup(
        2100,
        "clients_interrupted",
        Area.NOW,
        "runbooks/client-errors.md",
        "Look for a lock or a slow query first. `holdfast traffic activity` shows what the sessions wait for.",
        is_symptom=True,
    ),
    replace(INCOMPLETE_CHECK, rank=2400, codes="cluster_creating"),
    replace(
        SETUP_CHECK,
        rank=3310,
        codes="postgresql_versions etcd_versions etcd_version postgresql_programs backup_engine discovery agent proxy "
        "region connection tls certificate_files certificate_expiry clock_skew open_files memory_overcommit "
        "disk_space disk_inodes disk_encryption backup_repository etcd_health etcd_alarms etcd_size "
        "etcd_permissions etcd_authentication etcd_members reserved_capacity not_checked",
    ),
    replace(
        TUNING_CHECK,
        rank=3400,
        codes="xmin_horizon autovacuum_disabled vacuum_debt stale_statistics table_bloat index_bloat invalid_index "
        "duplicate_index unused_index",
    ),
    replace(
        TUNING_CHECK,
        rank=3420,
        codes="shared_buffers hot_rows checkpoints write_headroom partitioning sharding scheduled_checks",
    ),
)
