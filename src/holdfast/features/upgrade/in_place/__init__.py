"""The major upgrade in place: its protocol and its command (docs/internals/upgrade-in-place.md)."""
