"""The proxy's view of the cluster: which servers to use, and for how long the primary's results can be trusted."""
