"""Resolution of in-doubt transactions after a failover, by XID or by a token in the WAL (docs/client/outcomes.md)."""
