"""Investigation after a failover: captures, lost transactions, reconciliation and consistency checks."""
