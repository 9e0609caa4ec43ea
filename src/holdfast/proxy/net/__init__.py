"""Socket I/O for the proxy: an epoll reactor, its asyncio integration, and TLS."""
