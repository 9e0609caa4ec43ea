"""Actions that inject and repair faults. Each fault is verified from outside the cluster."""
