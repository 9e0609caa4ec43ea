"""Deterministic simulator that runs the real agents against simulated PostgreSQL, DCS and network.

See docs/internals/simulator.md.
"""
