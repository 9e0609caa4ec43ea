"""Enforcement of traffic class limits on the server."""
