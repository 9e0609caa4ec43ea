"""Checks of the installation: versions, reachability, TLS, clocks, limits, disks and etcd."""
