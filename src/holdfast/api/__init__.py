"""Clients of a running cluster and of an agent's HTTP API, and the interface between the agent and its services."""
