"""Cluster-wide operator procedures, such as status and switchover. They work through a `ClusterClient`."""
