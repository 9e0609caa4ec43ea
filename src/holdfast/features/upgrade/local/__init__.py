"""The work of an in-place upgrade on one node's files and server, and the work that follows it."""
