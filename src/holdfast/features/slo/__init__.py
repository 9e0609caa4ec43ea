"""Service level objectives and game days (docs/admin/slo.md)."""
