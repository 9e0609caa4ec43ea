"""Several proxy processes as one service (docs/internals/proxy.md#workers)."""
