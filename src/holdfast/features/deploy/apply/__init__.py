"""``holdfast apply``: the members, settings, roles and databases of a cluster from one file."""
