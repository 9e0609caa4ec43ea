"""Replication connections, whose output is held until the quorum has its WAL (docs/internals/replication-gate.md)."""
