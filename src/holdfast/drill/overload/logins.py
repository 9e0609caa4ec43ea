"""Clients that come in numbers: each logs in, asks one thing and stays.

The usual client library derives the keys of SCRAM for every login, a millisecond or two each: thousands at once would
measure that. These know their password's keys after the first one.
"""

from __future__ import annotations

import asyncio
import secrets
import socket
import struct
from dataclasses import dataclass, field

from psycopg.conninfo import conninfo_to_dict

from holdfast.wire import messages as m
from holdfast.wire.scram import Keys, ScramClient, derive_keys

MECHANISM = "SCRAM-SHA-256"

_RESET_AT_CLOSE = struct.pack("ii", 1, 0)
"""Else the kernel goes on knocking for those who never got in, all at once, while the next half is measured."""


class LoginFailed(Exception):
    """Refused, with the SQLSTATE, or in silence."""


@dataclass(slots=True)
class Newcomers:
    """Connections of one user, that stay open until `close`."""

    dsn: str
    name: str
    _keys: dict[tuple[bytes, int], Keys] = field(default_factory=dict)
    _open: list[asyncio.StreamWriter] = field(default_factory=list)

    async def come(self) -> None:
        """One more; returns when it has its first answer. Raises LoginFailed, OSError."""
        to = conninfo_to_dict(self.dsn)
        host, port = str(to["host"]).split(",")[0], int(str(to["port"]).split(",")[0])
        reader, writer = await asyncio.open_connection(host, port)
        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_AT_CLOSE)
        self._open.append(writer)
        user = str(to["user"])
        writer.write(m.startup_message({"user": user, "database": str(to["dbname"]), "application_name": self.name}))
        try:
            await self._log_in(reader, writer, str(to["password"]))
            writer.write(m.query("SELECT 1"))
            while (await _next(reader))[0] != m.READY_FOR_QUERY:
                pass
        except asyncio.IncompleteReadError as error:
            raise LoginFailed("") from error

    async def _log_in(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, password: str) -> None:
        scram = ScramClient(secrets.token_urlsafe(18))
        while True:
            kind, body = await _next(reader)
            if kind == m.READY_FOR_QUERY:
                return
            if kind != m.AUTHENTICATION:
                continue
            (code,) = struct.unpack_from("!I", body)
            if code == m.AUTH_SASL:
                writer.write(m.sasl_initial_response(MECHANISM, scram.first()))
            elif code == m.AUTH_SASL_CONTINUE:
                challenge = scram.challenge(body[4:])
                keys = self._keys.get(challenge)
                if keys is None:
                    keys = self._keys[challenge] = derive_keys(password, *challenge)
                writer.write(m.message(m.PASSWORD, scram.prove(keys)))

    def close(self) -> None:
        """All of them go."""
        for writer in self._open:
            writer.close()


async def _next(reader: asyncio.StreamReader) -> tuple[int, bytes]:
    kind, length = struct.unpack("!cI", await reader.readexactly(5))
    body = await reader.readexactly(length - 4)
    if kind[0] == m.ERROR:
        raise LoginFailed(m.read_report(body).sqlstate)
    return kind[0], body
