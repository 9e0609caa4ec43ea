"""Package holdfast.forensics."""
