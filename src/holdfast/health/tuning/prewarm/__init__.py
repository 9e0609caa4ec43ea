"""Prewarming of the standbys' shared buffers with the primary's hot blocks, so that a promoted standby starts warm."""
