"""Generated client sessions against the whole proxy, in simulated time (docs/internals/generated-sessions.md)."""
