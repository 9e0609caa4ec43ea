"""Several proxy processes as one service (docs/internals/decisions/2026-12-29-proxy-workers.md)."""
