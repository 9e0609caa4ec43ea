"""The proxy's view of the cluster: which servers to use, and for how long the primary's results can be trusted.

The proxy takes no decision in a failover. It follows the cluster state that the agents write to the DCS.

1. `router` applies the changes in the DCS, and derives the primary, the candidate and the readable standbys.
2. `read_lease` keeps the deadline until which no newer primary can be serving.
3. `route_cache` has the results of both in the form that the fast path checks for every statement.
4. `health_reporter` tells the agents what the proxy observes of the primary.

`agent_requests` and `agent_token` are the HTTP client with which the proxy queries the agents.
"""
