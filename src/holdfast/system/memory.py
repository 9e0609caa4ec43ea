"""Settings that keep the resident memory of a daemon small."""

import asyncio.sslproto
import ctypes
import gc
import linecache
from typing import Final

_M_ARENA_MAX: Final = -8
"""See mallopt(3)."""
_TLS_BUFFER_BYTES: Final = 32 * 1024

_libc = ctypes.CDLL(None)


def limit_buffers() -> None:
    """Reduce the memory of each thread and each TLS connection. Call this before the first of either."""
    # The GNU C library gives each thread a heap of its own, although Python threads rarely allocate at once.
    if hasattr(_libc, "mallopt"):
        _libc.mallopt(_M_ARENA_MAX, 1)
    # asyncio keeps a buffer of this size, by default 256 kB, for each TLS connection and allocates one for each read.
    asyncio.sslproto.SSLProtocol.max_size = _TLS_BUFFER_BYTES


def finish_imports() -> None:
    """Release what the imports have left behind, and exempt the modules from garbage collection.

    A collection writes to every object that it visits, which would copy the pages that a forked child shares.
    """
    linecache.clearcache()  # pydantic has read the source of the settings for their descriptions
    gc.collect()
    gc.freeze()
    if hasattr(_libc, "malloc_trim"):
        _libc.malloc_trim(0)
