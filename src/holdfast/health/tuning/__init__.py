"""Optional performance services of the agent: workload limits, cache prewarming and the index advisor."""
