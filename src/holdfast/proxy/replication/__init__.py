"""Replication connections, whose output waits for the quorum (docs/internals/replication-connections.md)."""
