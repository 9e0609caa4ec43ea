"""Package holdfast.sql."""
