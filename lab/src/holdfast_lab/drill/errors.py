"""Errors of drills."""

from holdfast.core.model.errors import HoldfastError


class FaultInjectionError(HoldfastError):
    """Failure to inject or confirm a fault. The drill counts as not run."""


def list_messages(error: BaseException) -> list[str]:
    """Return the message of an error, or those of all errors in a group."""
    if isinstance(error, BaseExceptionGroup):
        return [message for inner in error.exceptions for message in list_messages(inner)]
    return [str(error) or "the last step timed out"]
