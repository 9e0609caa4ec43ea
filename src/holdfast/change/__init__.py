"""Planned changes: migrations, major upgrades, canary tests and moves between regions."""
