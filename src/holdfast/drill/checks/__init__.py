"""Package holdfast.drill.checks."""
