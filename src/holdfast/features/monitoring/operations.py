"""The operator functions of monitoring that other features use."""

from holdfast.features.monitoring.activity.operations import merge_sessions, read_activity, read_current_sessions
from holdfast.features.monitoring.statements.operations import read_statements

__all__ = [
    "merge_sessions",
    "read_activity",
    "read_current_sessions",
    "read_statements",
]
