"""High availability for PostgreSQL. docs/internals/architecture.md describes the packages and their layers."""

__version__ = "0.3.0"
