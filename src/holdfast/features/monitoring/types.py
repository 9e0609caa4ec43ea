"""The types of monitoring that other features use."""

from holdfast.features.monitoring.activity.types import CurrentSessions
from holdfast.features.monitoring.statements.types import LIMIT_MAX, StatementOrder, StatementStats

__all__ = ["LIMIT_MAX", "CurrentSessions", "StatementOrder", "StatementStats"]
