"""The drill `cpu-starvation`."""
