"""Counts and sizes the proxy keeps, each with its reason."""

from __future__ import annotations

from typing import Final

CONCURRENT_CONNECTS_MAX: Final = 20
"""Server connections of one port that are being opened at the same time: a fresh primary forks this many backends at
once and no more, and a dead one is asked by this many and no more."""

FULL_SERVER_RETRIERS_MAX: Final = 4
"""Sessions that ask again at the same time where a server has too many connections."""

HELD_BYTES_MAX: Final = 64 * 1024
"""What a waiting client may send ahead; beyond it, it is no longer read."""

WRITE_BUFFER_BYTES: Final = 256 * 1024
"""What may wait for a slow reader before the other side is no longer read."""

PENDING_LOGINS_MIN: Final = 64
"""Clients that may be authenticating at the same time even when file descriptors are scarce."""

EVICTIONS_PER_S: Final = 1000
"""Rate at which a flood of unauthenticated connections is replaced; a full listen queue drains in four seconds."""

PENDING_BYTES_MAX: Final = 16 * 1024
"""Unprocessed input of a client that has not been asked for its proof yet: a startup packet and a SASL message."""

CONCURRENT_AUTH_QUERIES_MAX: Final = 4
"""Concurrent authentication queries of one port for users seen before, and again for all other names."""

FORWARDED_CANCELS_MAX: Final = 1024
"""Cancel requests that may wait for the previous process during an online restart."""

PARAMETER_CACHE_MAX: Final = 1024
"""Ways of logging in whose server parameters are remembered, for clients that come while no primary serves."""

CACHED_USERS_MAX: Final = 10_000
"""Users whom the servers have named and who can log in while no server answers: those who logged in last."""

KEYS_PER_CACHED_USER_MAX: Final = 4
"""Keys of one of them: each change of its password makes others, and a standby may have the former ones for a while."""

PROCESS_ID_BASE: Final = 1 << 30
"""The numbers that clients get for processes of their own. Linux has no process above 1 << 22 (PID_MAX_LIMIT), and the
protocol's numbers end at twice this."""
