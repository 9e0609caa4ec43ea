"""Online comparison of the rows on standbys with those on the primary (docs/admin/consistency.md)."""
