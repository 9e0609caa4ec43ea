"""Fixed resource limits of the proxy."""

from __future__ import annotations

from typing import Final

CONCURRENT_CONNECTS_MAX: Final = 20
"""Concurrent connection attempts per port, which limits the rate at which a new primary forks backends."""

WORKER_CONNECTS_MIN: Final = 4
"""The smallest part of those that a worker gets, so that one slow login does not delay all others."""

FULL_SERVER_RETRIERS_MAX: Final = 4
"""Sessions that retry concurrently when a server is at its connection limit."""

WITHHELD_BYTES_MAX: Final = 64 * 1024
"""A larger response is streamed, after which no other attempt can answer instead."""
HELD_BYTES_MAX: Final = 64 * 1024
"""Input buffered for a waiting client before the proxy stops reading from it."""

PENDING_RESPONSES_MAX: Final = 8192
"""Unanswered messages of a pipeline at which the proxy waits for the server. Some decisions examine all of them."""

TURN_S: Final = 0.01
"""Time after which a session leaves its remaining messages to the next turn of the event loop."""

TURN_MESSAGES_MIN: Final = 8
"""Messages that it processes in any case, so that an ordinary batch is never divided."""

WRITE_BUFFER_BYTES: Final = 256 * 1024
"""Output buffered for a slow reader before the proxy stops reading from the other side."""

REPLICATION_HELD_BYTES_MAX: Final = 4 * 1024 * 1024
"""Output of a walsender that waits for the quorum before the proxy stops reading from it."""

PENDING_LOGINS_MIN: Final = 64
"""Clients that may be authenticating at the same time even when file descriptors are scarce."""

EVICTIONS_PER_S: Final = 1000
"""Rate at which a flood of unauthenticated connections is replaced; a full listen queue drains in four seconds."""

PENDING_BYTES_MAX: Final = 16 * 1024
"""Unprocessed input of a client that has not been asked for its proof yet: a startup packet and a SASL message."""

CONCURRENT_AUTH_QUERIES_MAX: Final = 4
"""Concurrent authentication queries of one port for users seen before, and again for all other names."""

CONCURRENT_DIRECTORY_LOGINS_MAX: Final = 4
"""Concurrent LDAP checks of one port for each directory, and again its server logins for LDAP sessions. Each occupies
a backend for as long as the directory does not answer."""

PARAMETER_CACHE_MAX: Final = 1024
"""Distinct logins whose ParameterStatus values are cached for clients that connect while there is no primary."""

CACHED_USERS_MAX: Final = 10_000
"""Most recent ``auth_query`` users whose credentials are cached for logins while no server is available."""

KEYS_PER_CACHED_USER_MAX: Final = 4
"""SCRAM keys kept per such user. A standby may still have the old secret after a password change."""

PROCESS_ID_BASE: Final = 1 << 30
"""Start of the process IDs given to clients: above Linux's PID_MAX_LIMIT (1 << 22), and half of the int32 range."""
