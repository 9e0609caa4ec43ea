"""Optional performance services of the agent: workload limits and the index advisor."""
