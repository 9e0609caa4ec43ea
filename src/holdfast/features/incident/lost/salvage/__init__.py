"""Extraction of the rows of lost transactions, by replaying divergent WAL in steps on a copy of the data directory."""
