"""The distributed configuration store: its interface, etcd and in-memory implementations, and the event log."""
