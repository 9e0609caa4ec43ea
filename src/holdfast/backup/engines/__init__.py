"""Adapters of the programs that copy data directories and WAL to and from a repository."""
