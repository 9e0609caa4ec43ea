"""The list-append workload and its checker (docs/internals/isolation-checker.md)."""
