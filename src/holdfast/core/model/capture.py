"""The occasions for a capture, which is a diagnostic copy of a failed node that is taken before it is changed."""

from enum import StrEnum


class CaptureTrigger(StrEnum):
    """Action that was about to change the data directory."""

    REWIND = "rewind"
    CLONE = "clone"
    START = "start"
