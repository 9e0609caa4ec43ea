"""Package holdfast.tuning.prewarm."""
