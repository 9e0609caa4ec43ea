"""Adoption of running PostgreSQL servers, and their release (docs/admin/adoption.md)."""
