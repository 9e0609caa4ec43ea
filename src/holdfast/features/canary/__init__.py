"""Canaries: a change is tested on one standby before it reaches the other nodes."""
