"""Errors of drills."""

from holdfast.core.model.errors import HoldfastError


class FaultInjectionError(HoldfastError):
    """Failure to inject or confirm a fault. The drill counts as not run."""
