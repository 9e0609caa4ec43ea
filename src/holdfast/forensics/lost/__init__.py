"""Package holdfast.forensics.lost."""
