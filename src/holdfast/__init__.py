"""High availability for PostgreSQL. The packages and their layers are described in docs/concepts/architecture.md."""

__version__ = "0.3.0"
