"""Local clusters, drills on real processes, and the deterministic simulator. ``holdfast`` never imports this."""
