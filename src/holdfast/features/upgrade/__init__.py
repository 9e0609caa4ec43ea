"""Major upgrades: a copy of the cluster is upgraded, catches up by logical replication, and takes over the clients."""
