"""Routing of reads to standbys, with lag tracking and read-your-writes consistency, and the stale result cache."""
