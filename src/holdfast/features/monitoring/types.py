"""The types of monitoring that other features use."""

from holdfast.features.monitoring.activity.types import CurrentSessions
from holdfast.features.monitoring.statements.types import StatementOrder

__all__ = ["CurrentSessions", "StatementOrder"]
