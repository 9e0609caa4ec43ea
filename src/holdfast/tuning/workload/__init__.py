"""Package holdfast.tuning.workload."""
