"""Tracking of a session's protocol exchange and state, and the messages that the proxy generates. No I/O."""
