"""The operator functions of monitoring that other features use."""

from holdfast.features.monitoring.activity.operations import merge_sessions, read_activity, read_current_sessions

__all__ = ["merge_sessions", "read_activity", "read_current_sessions"]
