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
from holdfast.pgwire.scram import ITERATIONS, ScramSecret, derive_keys
from holdfast.postgres.config import REPLICATION_ROLE, read_secret
from holdfast.postgres.instance import Instance
from holdfast.postgres.session import AgentAuthenticationError

SUPERUSER: Final = "postgres"
_ROLES_QUERY = """
SELECT rolname, coalesce(rolpassword, ''),
       rolcanlogin AND (rolsuper OR rolreplication) AND rolconnlimit = -1 AND coalesce(rolvaliduntil > now(), true)
  FROM unnest(%s::name[]) AS wanted (rolname) LEFT JOIN pg_authid USING (rolname) ORDER BY rolname = 'postgres' DESC
"""
_NO_LOGGING_SETTINGS = {"log_statement": "none", "log_min_duration_statement": "-1", "log_min_error_statement": "panic"}


class RoleManager:
    """The roles of one server."""

    def __init__(self, instance: Instance) -> None:
        self._instance = instance
        self._verified: dict[str, tuple[str, str]] = {}
        """What was found to belong together: stored secret and password of each role."""

    def _read_passwords(self) -> dict[str, str]:
        settings = self._instance.settings
        return {
            SUPERUSER: read_secret(settings.superuser_password_file, "postgres.superuser_password_file"),
            REPLICATION_ROLE: read_secret(settings.replication_password_file, "postgres.replication_password_file"),
        }

    async def restore(self, *, is_primary: bool) -> tuple[str, ...]:
        """Let those that could not log in any more do so again; returns who could not.

        Only who ``leads`` can change them; elsewhere the agent gets in until the primary has. Raises PostgresError, and
        ConfigurationError if a file cannot be read.
        """
        instance = self._instance
        passwords = await instance.disk.call(
            "passwords", self._read_passwords, instance.timeouts.agent_statement_timeout_ms
        )
        instance.password = passwords[SUPERUSER]
        try:
            locked_out = await self._find_locked_out(passwords)
        except AgentAuthenticationError:
            await instance.set_agent_auth(password=False)
            locked_out = await self._find_locked_out(passwords)
        if not is_primary:
            await instance.set_agent_auth(password=SUPERUSER not in locked_out)
            return ()
        restored: list[str] = []
        for role in locked_out:
            try:
                await self._restore_login(role, passwords[role])
            except PostgresError:
                if not restored:
                    raise
                break  # the next time; who was let in is told of now
            restored.append(role)
        try:
            await instance.set_agent_auth(password=True)
        except PostgresError:
            if not restored:
                raise
        return tuple(restored)

    async def _find_locked_out(self, passwords: Mapping[str, str]) -> list[str]:
        locked_out = []
        session = self._instance.get_session("roles", settings=_NO_LOGGING_SETTINGS)
        for role, stored, may_log_in in await session.fetch(_ROLES_QUERY, (list(passwords),)):
            pair = stored, passwords[role]
            if may_log_in and (self._verified.get(role) == pair or await asyncio.to_thread(_password_matches, *pair)):
                self._verified[role] = pair
            else:
                locked_out.append(role)
        return locked_out

    async def _restore_login(self, role: str, password: str) -> None:
        session = self._instance.get_session("roles", settings=_NO_LOGGING_SETTINGS)
        ((exists,),) = await session.fetch("SELECT to_regrole(%s) IS NOT NULL", (role,))
        verb = "ALTER" if exists else "CREATE"
        keys = await asyncio.to_thread(derive_keys, password, secrets.token_bytes(16), ITERATIONS)
        await session.fetch(
            f"{verb} ROLE {role} LOGIN REPLICATION CONNECTION LIMIT -1 VALID UNTIL 'infinity' "
            f"PASSWORD '{keys.to_secret().to_stored()}'"
        )


def _password_matches(stored: str, password: str) -> bool:
    try:
        secret = ScramSecret.parse(stored)
    except ValueError:
        return False
    return derive_keys(password, secret.salt, secret.iterations).to_secret() == secret
