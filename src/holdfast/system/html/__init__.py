"""Shared templates and style for self-contained HTML reports."""
