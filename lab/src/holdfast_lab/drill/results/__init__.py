"""Drill results: their data model, archive, terminal output and HTML report."""
