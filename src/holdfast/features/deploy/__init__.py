"""Installation on hosts, adoption of existing servers, and the cluster on a single machine."""
