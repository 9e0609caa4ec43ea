"""Routing of reads to standbys, with lag tracking and read-your-writes consistency, and the stale result cache.

This package has what the sessions share. The decision for one session is made in `session.read_routing`.

1. `standby_selection` has the rules: which standby has a session's writes, and which is within the lag limit.
2. `standbys` applies them to the WAL positions that it samples from `wal_sources`.
3. `standby_pool` has the connections to each standby.
4. `eligibility_cache` remembers the statements that have succeeded or failed on a standby.

`canary` gives one standby a set share of the reads. `stale_cache` answers reads while no server can.
"""
