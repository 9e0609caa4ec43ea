"""Package holdfast.drill.load."""
