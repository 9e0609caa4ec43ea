"""Replication connections, whose output waits for the quorum (docs/internals/replication-connections.md).

A walsender sends WAL as soon as the primary has flushed it, so its client could receive a commit that a failover then
loses. `session` relays the connection, `output_queue` keeps the output until the quorum has its WAL, and `sampler` asks
the primary's agent how far that is.
"""
