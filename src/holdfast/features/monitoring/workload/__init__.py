"""Enforcement of traffic class limits on the server, and reporting of deadlocks."""
