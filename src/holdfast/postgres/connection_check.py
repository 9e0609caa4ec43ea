"""A test of whether Holdfast's TCP clients can reach a postmaster that is still starting up."""

import asyncio
import ssl
from typing import Final

import psycopg

from holdfast.postgres.config import REPLICATION_ROLE
from holdfast.postgres.session import connect, format_error

_SSL_REQUEST: Final = bytes.fromhex("0000000804d2162f")
_NO_FILE: Final = "/dev/null/none"


async def find_connection_failure(host: str, port: int, *, uses_tls: bool) -> str | None:
    """Return why a standby or a proxy would not get as far as authentication, or None. The caller sets the timeout.

    The certificate is not verified: no parameter selects it, and its expiry must not block changes of parameters.
    """
    options = {"sslmode": "require", "sslrootcert": _NO_FILE, "sslcert": _NO_FILE} if uses_tls else {}
    try:
        conninfo = f"user={REPLICATION_ROLE} gssencmode=disable"
        await (await connect(conninfo, None, major=None, close_on_cancel=True, host=host, port=port, **options)).close()
    except psycopg.OperationalError as error:
        if "starting up" not in str(error):
            return f"the standbys could not connect: {format_error(error).rpartition('failed: ')[2]}"
    try:
        if uses_tls:  # Python offers fewer ciphers than libpq
            await _negotiate_tls(host, port)
    except (OSError, EOFError) as error:
        return f"the proxies could not connect: {error!r}"
    return None


async def _negotiate_tls(host: str, port: int) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    reader, writer = await asyncio.open_connection(host, port)
    try:
        writer.write(_SSL_REQUEST)
        await reader.readexactly(1)
        await writer.start_tls(context)
    finally:
        writer.transport.abort()
