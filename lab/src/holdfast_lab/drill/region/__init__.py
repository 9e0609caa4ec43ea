"""The drills of two regions: planned and unplanned changes of the primary region, partitions and local failovers."""
