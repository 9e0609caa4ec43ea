"""Investigation after a failover: captures, lost transactions and reconciliation."""
