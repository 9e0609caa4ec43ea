"""The list-append workload, its checker, and the drill ``isolation`` (docs/internals/isolation-checker.md)."""
