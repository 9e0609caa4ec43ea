"""Metrics from PostgreSQL's statistics views and from the host."""
