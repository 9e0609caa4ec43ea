"""Access to S3-compatible storage, using the optional obstore package."""

import asyncio
import hashlib
import ssl
from collections.abc import AsyncIterator
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING

from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError
from holdfast.core.model.secret import Secret

if TYPE_CHECKING:
    from obstore.store import ClientConfig, S3Store

PART_BYTES = 16 * 1024 * 1024
"""Largest request body. Larger files are sent as multipart uploads, which bounds memory use."""
_MAX_ERROR_CHARS = 600
_CONNECT_TIMEOUT = timedelta(seconds=10)
_REQUEST_TIMEOUT = timedelta(minutes=5)


@dataclass(frozen=True, slots=True)
class S3Credentials:
    """S3 access key."""

    access_key_id: str
    secret: Secret

    @classmethod
    def read(cls, path: Path, section: str = "capture") -> S3Credentials:
        """Read the key ID and the secret, separated by white space. Raises `ConfigurationError`."""
        try:
            fields = path.read_text().split()
        except (OSError, UnicodeDecodeError) as error:
            reason = error.strerror if isinstance(error, OSError) else "not a text file"
            raise ConfigurationError(f"{section}.s3_key_file {path}: {reason}") from error
        if len(fields) != 2:
            raise ConfigurationError(f"{section}.s3_key_file {path} must hold two words: the key ID and its secret")
        return cls(fields[0], Secret(fields[1]))


def open_bucket(
    section: str,
    endpoint: str,
    bucket: str,
    region: str,
    credentials: S3Credentials,
    ca_file: Path | None,
    *,
    max_retries: int,
) -> S3Store:
    """Return a client with path-style addressing. Raises `ConfigurationError`, which names ``section``."""
    try:
        from obstore.store import S3Store
    except ImportError as error:
        raise ConfigurationError(
            f"S3 storage in [{section}] requires obstore, which is not installed. Run: pip install 'pg-holdfast[s3]'"
        ) from error
    options: ClientConfig = {"allow_http": True, "connect_timeout": _CONNECT_TIMEOUT, "timeout": _REQUEST_TIMEOUT}
    if ca_file is not None:
        try:
            ssl.create_default_context(cafile=ca_file)  # rejects a file without certificates
            options["root_certificate"] = ca_file.read_bytes()
        except OSError as error:
            raise ConfigurationError(f"{section}.s3_ca_file {ca_file}: {error}") from error
    return S3Store(
        bucket,
        endpoint=endpoint.rstrip("/"),
        region=region,
        access_key_id=credentials.access_key_id,
        secret_access_key=credentials.secret.get_secret_value(),
        virtual_hosted_style_request=False,
        checksum_algorithm="SHA256",
        client_options=options,
        retry_config={"max_retries": max_retries},
    )


def describe_s3_error(error: Exception) -> str:
    return " ".join(str(error).partition("Debug source:")[0].split())[:_MAX_ERROR_CHARS]


class S3Bucket:
    """Bucket with path-style addressing. Raises `ConfigurationError` without obstore or for an invalid CA file."""

    def __init__(
        self, endpoint: str, bucket: str, region: str, credentials: S3Credentials, ca_file: Path | None
    ) -> None:
        self._endpoint = endpoint.rstrip("/")
        # No retries: the caller retries within its own deadline.
        self._store = open_bucket("capture", self._endpoint, bucket, region, credentials, ca_file, max_retries=0)

    async def put(self, key: str, path: Path, sha256: str) -> None:
        """Create or replace an object. Raises `HostEnvironmentError`, or `OSError` if the file is missing.

        The object is created only if the file still matches ``sha256``. The server also verifies each request.
        """
        from obstore.exceptions import BaseError

        is_large = (await asyncio.to_thread(path.stat)).st_size > PART_BYTES
        parts = _read_verified(path, sha256)
        body = parts if is_large else b"".join([part async for part in parts])
        try:
            await self._store.put_async(key, body, use_multipart=is_large, chunk_size=PART_BYTES, max_concurrency=1)
        except (BaseError, OSError, ValueError) as error:
            detail = describe_s3_error(error)
            raise HostEnvironmentError(f"could not upload {key} to {self._endpoint}: {detail}") from error


async def _read_verified(path: Path, sha256: str) -> AsyncIterator[bytes]:
    digest = hashlib.sha256()
    with path.open("rb") as file:
        while part := await asyncio.to_thread(file.read, PART_BYTES):
            await asyncio.to_thread(digest.update, part)
            yield part
    if digest.hexdigest() != sha256:
        raise HostEnvironmentError(f"could not upload {path}: checksum does not match the capture manifest")
