"""The commands that the lab adds to ``holdfast``."""
