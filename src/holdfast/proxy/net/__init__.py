"""Socket I/O for the proxy: an epoll reactor, its asyncio integration, and TLS.

This package knows nothing of sessions. Read it in this order:

1. `syscalls` and `reactor` wait for sockets and move their data, without an asyncio callback for each event.
2. `loop` runs the reactor inside the event loop, and `streams` offers its sockets as asyncio transports.
3. `preamble` and `tls` handle the start of a connection, and `dead_peer` detects a host that no longer answers.

`limits` has the proxy's fixed resource limits, and `channel` the calls between its processes.
"""
