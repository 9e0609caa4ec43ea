"""Mutation testing: which faults in ``src/`` do the tests find? See docs/internals/development.md."""
