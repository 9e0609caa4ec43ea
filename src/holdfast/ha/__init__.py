"""The decisions of failure detection, failover and repair. This package uses no I/O, clock or randomness.

In each iteration of its HA loop, an agent builds an `Observation`, passes it to `state_table.decide` (what must this
node do?) and to `election.coordinate` (must the cluster state change?), and executes the actions that they return.
Parameters named ``o`` are that observation, and ``state`` is its cluster state. A few classes remember earlier
observations; the caller supplies the time. Start with `holdfast.core.model.cluster_state`, and then read:

1. `observation` and `actions`: the input and the output.
2. `failure_detection`, `election`, `candidate_selection` and `quorum`: when the primary is replaced, and by which node.
3. `state_table` and `rules`: how each node joins the election, is promoted, follows or rejoins.
4. `sync_standbys`, `durability`, `read_fencing`, `wal_verification` and `discard_wal`: the other rules of safety.
5. `switchover`, `membership`, `manual_failover`, `dcs_rebuild`, `region` and `repair_ladder`, each when needed.

`health_checks`, `failover_forecast`, `fault_tolerance`, `outage_diagnosis` and `causes` explain the cluster to the
operator. No election depends on them.
"""
