"""Change data capture: logical replication slots that survive a failover, and the monitoring of their consumers."""
