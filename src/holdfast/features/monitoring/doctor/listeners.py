"""Connection attempts that show whether a listener is reachable and offers verified TLS."""

import asyncio
import ssl
import struct
from dataclasses import dataclass, replace
from ipaddress import ip_address
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from holdfast.features.monitoring.doctor.types import ListenerFacts, TlsState
from holdfast.features.monitoring.timeouts import DOCTOR_TIMEOUT_S
from holdfast.system.security.tls import create_verifying_context
from holdfast.system.waiting import Wait

_SSL_REQUEST: Final = struct.pack("!II", 8, 80877103)
"""PostgreSQL manual, "Message Formats", SSLRequest."""


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """The CA that verifies a listener, and the client certificate that is offered to it."""

    ca_file: Path | None = None
    cert_file: Path | None = None
    key_file: Path | None = None
    server_name: str | None = None
    """The name to verify instead of the listener's address."""


async def probe_listener(subject: str, url: str, files: TlsFiles) -> ListenerFacts:
    """Connect to an ``http``, ``https`` or ``postgresql`` URL, and disconnect before any login or request."""
    parts = urlsplit(url)
    facts = ListenerFacts(subject, parts.netloc)
    try:
        async with Wait(DOCTOR_TIMEOUT_S):
            port = parts.port or (443 if parts.scheme == "https" else 80)
            reader, writer = await asyncio.open_connection(parts.hostname, port)
            try:
                facts = replace(facts, is_loopback=ip_address(writer.get_extra_info("peername")[0]).is_loopback)
                uses_tls = (
                    await _request_tls(reader, writer) if parts.scheme == "postgresql" else parts.scheme == "https"
                )
                if not uses_tls:
                    return replace(facts, tls=TlsState.ABSENT)
                return await _start_tls(facts, writer, parts.hostname, files)
            finally:
                writer.transport.abort()
    except TimeoutError:
        return replace(facts, problem=f"no response within {DOCTOR_TIMEOUT_S} s")
    except (OSError, ValueError) as error:
        return replace(facts, problem=str(error))


async def _request_tls(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> bool:
    writer.write(_SSL_REQUEST)
    response = await reader.read(1)
    if response not in (b"S", b"N"):
        raise ConnectionError("the listener did not respond like a PostgreSQL server")
    return response == b"S"


async def _start_tls(
    facts: ListenerFacts, writer: asyncio.StreamWriter, host: str | None, files: TlsFiles
) -> ListenerFacts:
    try:
        context = create_verifying_context(files.ca_file)
        if files.cert_file is not None:
            context.load_cert_chain(files.cert_file, files.key_file, password="")
        await writer.start_tls(context, server_hostname=files.server_name or host)
    except ssl.SSLCertVerificationError as error:
        return replace(facts, tls=TlsState.FAILED if files.ca_file else TlsState.NO_CA, problem=error.verify_message)
    except OSError as error:
        return replace(facts, tls=TlsState.FAILED, problem=str(error) or type(error).__name__)
    expires_at_s = ssl.cert_time_to_seconds(writer.get_extra_info("peercert")["notAfter"])
    return replace(facts, tls=TlsState.VERIFIED, expires_at_s=expires_at_s)
