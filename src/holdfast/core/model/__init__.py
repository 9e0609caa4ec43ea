"""Data types shared by several packages. This package uses no I/O, clock or randomness.

Most modules define one record or message, and can be read when it is met. To understand a failover, read:

1. `errors` and `lsn`: the exceptions, WAL positions and timeline histories.
2. `cluster_state` and `dcs_keys`: the record in etcd that names the primary and its quorum, and the other keys.
3. `server_view`, `node_health` and `node_report`: what an agent observes, and what it tells its peers.
4. `event` and `findings`: how decisions and problems reach the operator.

Processes of two releases exchange these types. Read `json_record` and `compatibility` before changing a field.
"""
