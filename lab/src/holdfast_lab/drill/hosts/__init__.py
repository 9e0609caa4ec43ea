"""Simulated hosts for drills, built from Linux network namespaces and private mounts."""
