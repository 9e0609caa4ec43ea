"""The drills `cpu-starvation` and `saturated-primary`."""
