"""What the core tells a feature that copies a failed node before the node is changed."""

from enum import StrEnum


class CaptureTrigger(StrEnum):
    """Action that was about to change the data directory."""

    REWIND = "rewind"
    CLONE = "clone"
    START = "start"
