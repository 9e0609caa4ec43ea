"""Validated settings of the processes and the cluster policy. This package performs no I/O."""
