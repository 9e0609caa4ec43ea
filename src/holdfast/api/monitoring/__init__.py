"""Prometheus metrics, the counts for error budgets, and tracing.

Metrics are computed at scrape time, so they add no cost to statements. Read the package in this order:

1. `exposition`: the definition of a metric, and its rendering.
2. `agent_metrics`, `proxy_metrics`, `policy_metrics` and `tls_metrics`: the tables of metrics.
3. `error_budget` and `budget_ledger`: the request counts that each proxy keeps in the DCS.
4. `tracing`: the export of statements as OpenTelemetry spans.
"""
