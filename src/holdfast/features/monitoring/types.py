"""The types of monitoring that other features use."""

from holdfast.features.monitoring.activity.types import CurrentSessions

__all__ = ["CurrentSessions"]
