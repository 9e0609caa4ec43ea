"""Package holdfast.forensics.consistency."""
