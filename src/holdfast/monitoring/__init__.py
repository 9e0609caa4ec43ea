"""What processes say of themselves, for Prometheus: read when somebody asks, so that no statement pays for it.

exposition  a table of metrics as the answer to ``GET /metrics``
policy      the table of what people have decided
proxy       that of a proxy
node        that of an agent or a witness
"""
