"""Rehearsals of what a failover will need: the scheduler, and the parts that agents, witnesses and proxies share."""
