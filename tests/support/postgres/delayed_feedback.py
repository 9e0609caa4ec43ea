"""TCP relay that delays a standby's feedback, even beyond the standby's disconnection."""

import asyncio
import contextlib


class HoldingRelay:
    """Relay to a port that buffers data from the connecting side between `hold` and `release`."""

    def __init__(self, host: str, port: int) -> None:
        self._target = (host, port)
        self._released = asyncio.Event()
        self._released.set()
        self._connections: list[asyncio.Task[None]] = []
        self._server: asyncio.Server | None = None

    async def start(self) -> int:
        """Start listening and return the port."""
        self._server = await asyncio.start_server(self._accept, self._target[0], 0)
        return int(self._server.sockets[0].getsockname()[1])

    def hold(self) -> None:
        """Delay all further data, including the end of the stream."""
        self._released.clear()

    def release(self) -> None:
        self._released.set()

    async def close(self) -> None:
        if self._server is not None:
            self._server.close()
        for connection in self._connections:
            connection.cancel()
        await asyncio.gather(*self._connections, return_exceptions=True)

    def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._connections.append(asyncio.ensure_future(self._carry(reader, writer)))

    async def _carry(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            upstream_reader, upstream_writer = await asyncio.open_connection(*self._target)
        except OSError:
            writer.close()
            return
        down = asyncio.ensure_future(_pump(upstream_reader, writer, None))
        try:
            await _pump(reader, upstream_writer, self._released)
        finally:
            upstream_writer.close()
            down.cancel()
            writer.close()


async def _pump(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, released: asyncio.Event | None) -> None:
    with contextlib.suppress(ConnectionError):
        while data := await reader.read(65536):
            if released is not None:
                await released.wait()
            writer.write(data)
            await writer.drain()
    if released is not None:
        await released.wait()
    else:
        writer.close()
