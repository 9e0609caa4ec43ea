"""The PgBouncer-compatible admin console, served on the virtual database ``pgbouncer`` (docs/admin/pgbouncer.md)."""
