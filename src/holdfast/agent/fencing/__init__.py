"""Mechanisms that keep a deposed primary from serving clients (docs/concepts/fencing.md).

Under synchronous replication, a deposed primary can acknowledge no commit even without them, because its standbys have
left it. Read the package in this order:

1. `lease`: the leader lease, without which a primary must not run under asynchronous replication.
2. `watchdog`: the kernel's watchdog device, which resets the host of a primary whose agent has stopped.
3. `command`: the operator's ``fencing.command``, which other voters run against the former primary.
4. `isolation` and `firewall`: how the former primary's own agent keeps clients out until it has rejoined.
5. `network_fencing`: the operator's ``isolation.command``, with which the new primary does so from outside.
"""
