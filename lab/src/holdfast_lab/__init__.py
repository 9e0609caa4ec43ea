"""Drills on real processes, and the deterministic simulator. No service imports this package."""
