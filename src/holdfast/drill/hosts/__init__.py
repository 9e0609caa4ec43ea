"""Package holdfast.drill.hosts."""
