"""Management of one PostgreSQL instance: its process, configuration, replication, rewind and cloning."""
