"""A complete cluster on one machine, for ``holdfast up``, the demo, drills and tests."""
