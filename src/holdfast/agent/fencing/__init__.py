"""Mechanisms that keep a deposed primary from serving clients: the leader lease, watchdog, isolation and commands."""
