"""The types and rules that all other packages share. This package uses no I/O, clock or randomness.

It imports no other package of Holdfast. Its parts can be read independently:

- `model`: the records in the DCS, the messages between processes, and the errors. Read this first.
- `config`: the settings of each process, the cluster's policy, and the timeouts.
- `pgwire`: PostgreSQL's frontend/backend protocol, for the proxy.
- `sql`: what the proxy can tell from the text of a statement.
- `features`: how the core finds the features without importing them.
- `quarantine_rules`: the states of a query that has crashed a server.
"""
