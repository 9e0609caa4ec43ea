"""The per-node agent, which observes PostgreSQL and the DCS, executes the decisions of `holdfast.ha`, and serves the
HTTP API.
"""
