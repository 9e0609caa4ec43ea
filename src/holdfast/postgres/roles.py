"""Holdfast's own roles have the passwords of its files, whoever changes them: else no node could log in to another.

A session that is open goes on after its role was given another password; the next one is refused. So a change is
noticed only when something else breaks, and then nobody can follow a new primary any more. The agent itself may have no
session when it happens: until the password is right again, the server knows it by its system user.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Mapping
from typing import Final

from holdfast.model.errors import PostgresError
from holdfast.postgres.config import REPLICATION_ROLE, read_secret
from holdfast.postgres.instance import Instance
from holdfast.postgres.session import LockedOut
from holdfast.wire.scram import ITERATIONS, Secret, derive_keys

SUPERUSER: Final = "postgres"
_ROLES = """
SELECT rolname, coalesce(rolpassword, ''),
       rolcanlogin AND (rolsuper OR rolreplication) AND rolconnlimit = -1 AND coalesce(rolvaliduntil > now(), true)
  FROM unnest(%s::name[]) AS wanted (rolname) LEFT JOIN pg_authid USING (rolname) ORDER BY rolname = 'postgres' DESC
"""
_UNLOGGED = {"log_statement": "none", "log_min_duration_statement": "-1", "log_min_error_statement": "panic"}


class Roles:
    """The roles of one server."""

    def __init__(self, instance: Instance) -> None:
        self._instance = instance
        self._fitting: dict[str, tuple[str, str]] = {}
        """What was found to belong together: stored secret and password of each role."""

    def _passwords(self) -> dict[str, str]:
        settings = self._instance.settings
        return {
            SUPERUSER: read_secret(settings.superuser_password_file, "postgres.superuser_password_file"),
            REPLICATION_ROLE: read_secret(settings.replication_password_file, "postgres.replication_password_file"),
        }

    async def restore(self, *, leads: bool) -> tuple[str, ...]:
        """Let those that could not log in any more do so again; returns who could not.

        Only who ``leads`` can change them; elsewhere the agent gets in until the primary has. Raises PostgresError, and
        ConfigurationError if a file cannot be read.
        """
        instance = self._instance
        passwords = await instance.disk.call("passwords", self._passwords, instance.timeouts.statement_ms)
        instance.password = passwords[SUPERUSER]
        try:
            locked_out = await self._locked_out(passwords)
        except LockedOut:
            await instance.know_agent_by(password=False)
            locked_out = await self._locked_out(passwords)
        if not leads:
            await instance.know_agent_by(password=SUPERUSER not in locked_out)
            return ()
        restored: list[str] = []
        for role in locked_out:
            try:
                await self._let_in(role, passwords[role])
            except PostgresError:
                if not restored:
                    raise
                break  # the next time; who was let in is told of now
            restored.append(role)
        try:
            await instance.know_agent_by(password=True)
        except PostgresError:
            if not restored:
                raise
        return tuple(restored)

    async def _locked_out(self, passwords: Mapping[str, str]) -> list[str]:
        found = []
        session = self._instance.session("roles", settings=_UNLOGGED)
        for role, stored, may_log_in in await session.fetch(_ROLES, (list(passwords),)):
            pair = stored, passwords[role]
            if may_log_in and (self._fitting.get(role) == pair or await asyncio.to_thread(_fits, *pair)):
                self._fitting[role] = pair
            else:
                found.append(role)
        return found

    async def _let_in(self, role: str, password: str) -> None:
        session = self._instance.session("roles", settings=_UNLOGGED)
        ((exists,),) = await session.fetch("SELECT to_regrole(%s) IS NOT NULL", (role,))
        verb = "ALTER" if exists else "CREATE"
        made = await asyncio.to_thread(derive_keys, password, secrets.token_bytes(16), ITERATIONS)
        await session.fetch(
            f"{verb} ROLE {role} LOGIN REPLICATION CONNECTION LIMIT -1 VALID UNTIL 'infinity' "
            f"PASSWORD '{made.secret().to_stored()}'"
        )


def _fits(stored: str, password: str) -> bool:
    try:
        secret = Secret.parse(stored)
    except ValueError:
        return False
    return derive_keys(password, secret.salt, secret.iterations).secret() == secret
