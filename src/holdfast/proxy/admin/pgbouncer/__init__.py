"""Mapping of PgBouncer settings to Holdfast settings, for the admin console and ``config import-pgbouncer``."""
