"""Shared types, settings, SQL analysis and the wire protocol. This package uses no I/O, clock or randomness."""
