"""WAL archiving, backups, point-in-time recovery and restore tests (docs/admin/backup.md)."""
