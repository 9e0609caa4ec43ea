"""Drills of the first response. Each applies its fault with the automatic action, and then without it."""
