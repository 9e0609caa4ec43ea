"""High availability for PostgreSQL. CONTRIBUTING.md describes the packages and their layers."""

__version__ = "0.4.0"
