"""Reading of WAL, timeline history files and the control file, and the changes that a failover makes to them.

1. `timelines`: history files and segment names, and how a promotion gets the timeline of its epoch.
2. `control_file` and `shutdown_checkpoint`: where the WAL of a stopped server ends.
3. `retention` and `common_segments`: the WAL that a rewind needs.
4. `waldump_runner`, `waldump` and `heap_records`: the transactions and tuples in divergent WAL.
5. `spare_segments` and `min_recovery_point`: the preparation of a promotion, and of a crashed primary's start.
"""
