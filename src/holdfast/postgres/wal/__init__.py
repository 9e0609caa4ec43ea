"""Package holdfast.postgres.wal."""
