"""The drill ``transaction-replay``: unmodified clients across crashes of the primary."""
