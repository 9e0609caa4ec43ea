"""Package holdfast.drill.results."""
