"""The drill ``cdc-failover``: logical replication consumers across failovers."""
