"""A loopback S3 endpoint through which one run of a Barman cloud tool reaches a directory or an encrypted repository.

It offers only the operations that the tools use. Barman verifies nothing, so the endpoint also computes checksums.
"""

from __future__ import annotations

import asyncio
import hashlib
import io
import queue
import secrets
import socket
import threading
from collections.abc import AsyncIterator, Callable, Collection
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from typing import Any
from urllib.parse import parse_qs, unquote, urlsplit
from xml.sax.saxutils import escape

from holdfast.backup.engines.interface import build_damage_error
from holdfast.backup.store import ObjectStore
from holdfast.model.errors import BackupError

BUCKET = "repository"
SERVER_NAME = "barman"
_CHUNK_BYTES = 1024 * 1024
_QUEUED_CHUNKS = 4
_LOGIN_TIMEOUT_S = 60
_POLL_INTERVAL_S = 0.2


@dataclass
class Endpoint:
    """The state of one run, shared by the threads that serve it. Object names are those of ``store``."""

    store: ObjectStore
    checksums: dict[str, str] = field(default_factory=dict)
    """SHA-256 of each object that has been written or may be read."""
    substitutes: dict[str, bytes] = field(default_factory=dict)
    """Content that is served in place of the stored one."""
    protected: Collection[str] = ()
    """Directories that must not be written."""
    on_read: Callable[[int], None] = lambda _: None
    """Receives the number of bytes served, on the serving thread."""
    access_key: str = field(default_factory=lambda: secrets.token_hex(20), repr=False)
    """Other users cannot read loopback traffic, so this suffices as a password and signatures are not checked."""
    error: BackupError | None = None
    is_closed: bool = False
    uploads: dict[str, _Upload] = field(default_factory=dict)
    transfers: list[threading.Thread] = field(default_factory=list)

    @asynccontextmanager
    async def serve(self) -> AsyncIterator[str]:
        """Yield the URL. On exit, unfinished uploads are discarded in the background."""
        loop = asyncio.get_running_loop()
        with socket.create_server(("127.0.0.1", 0)) as listener:
            listener.setblocking(False)
            loop.add_reader(listener, self._accept, listener)
            try:
                yield f"http://127.0.0.1:{listener.getsockname()[1]}"
            finally:
                loop.remove_reader(listener)
                self.is_closed = True

    def _accept(self, listener: socket.socket) -> None:
        def handle(connection: socket.socket, address: Any) -> None:
            with connection, suppress(OSError):  # Barman reports a broken connection itself
                _Handler(connection, address, self)  # type: ignore[arg-type]

        with suppress(OSError):
            threading.Thread(target=handle, args=listener.accept(), name="barman", daemon=True).start()

    async def finish_transfers(self) -> None:
        """Wait until the objects that Barman has opened are verified; it stops reading at the end of the tar data."""
        while any(thread.is_alive() for thread in self.transfers):  # noqa: ASYNC110  # threads cannot be awaited
            await asyncio.sleep(0.01)

    def check_open(self) -> None:
        if self.is_closed or self.error is not None:
            raise OSError("the transfer was interrupted")


class _Upload:
    """An object that a thread writes while its parts arrive, which must be in order."""

    def __init__(self, endpoint: Endpoint, name: str) -> None:
        if name.rpartition("/")[0] in endpoint.protected:
            raise BackupError(f"{endpoint.store.url}/{name} belongs to another backup: run the backup again")
        self._endpoint, self._name = endpoint, name
        self._chunks: queue.Queue[bytes] = queue.Queue(_QUEUED_CHUNKS)
        self._current, self._is_drained = io.BytesIO(), False
        self._digest, self._part_count, self._is_stored = hashlib.sha256(), 0, False
        self._thread = threading.Thread(target=self._store, name="barman", daemon=True)
        self._thread.start()

    def add_part(self, number: int, body: io.BufferedIOBase, size_bytes: int) -> None:
        self._part_count += 1
        if number != self._part_count:
            raise BackupError(f"Barman sent part {number} of {self._name} out of order: run the backup again")
        while size_bytes:
            if not (chunk := body.read(min(size_bytes, _CHUNK_BYTES))):
                raise BackupError(f"Barman sent only some of {self._name}: run the backup again")
            size_bytes -= len(chunk)
            self._digest.update(chunk)
            self._enqueue(chunk)

    def complete(self) -> None:
        self._enqueue(b"")
        self._thread.join()
        if not self._is_stored:
            raise OSError("the object was not stored")
        self._endpoint.checksums[self._name] = self._digest.hexdigest()

    def read(self, size: int = -1, /) -> bytes:
        while not (data := self._current.read(size)) and not self._is_drained:
            self._endpoint.check_open()
            with suppress(queue.Empty):
                chunk = self._chunks.get(timeout=_POLL_INTERVAL_S)
                self._current, self._is_drained = io.BytesIO(chunk), not chunk
        return data

    def _enqueue(self, chunk: bytes) -> None:
        while self._thread.is_alive():
            with suppress(queue.Full):
                return self._chunks.put(chunk, timeout=_POLL_INTERVAL_S)
        raise OSError("the object was not stored")

    def _store(self) -> None:
        try:
            self._endpoint.store.write_stream(self._name, self)
            self._is_stored = True
        except BackupError as error:
            self._endpoint.error = self._endpoint.error or error


class _Download:
    """A response body that is checksummed to its end, even if Barman stops reading."""

    def __init__(self, endpoint: Endpoint, connection: socket.socket) -> None:
        self._endpoint, self._connection = endpoint, connection
        self.digest = hashlib.sha256()

    def write(self, data: bytes, /) -> int:
        self._endpoint.check_open()
        self.digest.update(data)
        with suppress(ConnectionError):
            self._connection.sendall(data)
        self._endpoint.on_read(len(data))
        return len(data)

    def flush(self) -> None:
        pass


class _Handler(BaseHTTPRequestHandler):
    """One request (https://docs.aws.amazon.com/AmazonS3/latest/API/). A response ends with its connection."""

    protocol_version = "HTTP/1.1"  # otherwise the client waits a second for "100 Continue"
    timeout = _LOGIN_TIMEOUT_S
    server: Endpoint  # type: ignore[assignment]

    def _dispatch(self) -> None:
        endpoint, url = self.server, urlsplit(self.path)
        key = self.headers.get("Authorization", "").partition("Credential=")[2].partition("/")[0]
        if not secrets.compare_digest(key.encode(), endpoint.access_key.encode()):
            return self._respond(HTTPStatus.FORBIDDEN)
        self.connection.settimeout(None)
        name = unquote(url.path).removeprefix(f"/{BUCKET}").removeprefix(f"/{SERVER_NAME}/")
        query = {key: values[0] for key, values in parse_qs(url.query, keep_blank_values=True).items()}
        try:
            if self.command == "GET" and "list-type" not in query:
                return self._send_object(name)
            return self._respond(HTTPStatus.OK, self._execute(name, query).encode())
        except BackupError as error:
            endpoint.error = endpoint.error or error

    do_GET = do_HEAD = do_POST = do_PUT = _dispatch  # noqa: N815

    def _execute(self, name: str, query: dict[str, str]) -> str:
        endpoint, size_bytes = self.server, int(self.headers.get("Content-Length", 0))
        if self.command == "GET":  # ListObjectsV2
            keys = "".join(f"<Contents><Key>{SERVER_NAME}/{escape(n)}</Key></Contents>" for n in endpoint.checksums)
            return f"<ListBucketResult>{keys}</ListBucketResult>"
        if "uploads" in query:  # CreateMultipartUpload
            endpoint.uploads[name] = _Upload(endpoint, name)
            return "<InitiateMultipartUploadResult><UploadId>1</UploadId></InitiateMultipartUploadResult>"
        if "partNumber" in query:  # UploadPart
            endpoint.uploads[name].add_part(int(query["partNumber"]), self.rfile, size_bytes)
        elif "uploadId" in query:  # CompleteMultipartUpload
            self.rfile.read(size_bytes)
            endpoint.uploads.pop(name).complete()
            return "<CompleteMultipartUploadResult/>"
        elif self.command == "PUT":  # PutObject
            upload = _Upload(endpoint, name)
            upload.add_part(1, self.rfile, size_bytes)
            upload.complete()
        return ""

    def _send_object(self, name: str) -> None:
        endpoint = self.server
        endpoint.transfers.append(threading.current_thread())
        if name in endpoint.substitutes:
            return self._respond(HTTPStatus.OK, endpoint.substitutes[name])
        self._respond(HTTPStatus.OK)
        expected, download = endpoint.checksums.pop(name, None), _Download(endpoint, self.connection)
        if not endpoint.store.read_stream(name, download):
            raise build_damage_error(endpoint.store, name, "it is missing")
        if download.digest.hexdigest() != expected:
            raise build_damage_error(endpoint.store, name, "its checksum does not match")
        return None

    def _respond(self, status: HTTPStatus, body: bytes = b"") -> None:
        self.send_response(status)
        self.send_header("ETag", '"0"')
        self.send_header("Connection", "close")
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:
        pass
