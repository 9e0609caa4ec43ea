"""Drills that adopt a cluster which Holdfast did not create, fail it over, and release it."""
