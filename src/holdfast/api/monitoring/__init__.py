"""Prometheus metrics. They are computed at scrape time, so they add no cost to statements."""
