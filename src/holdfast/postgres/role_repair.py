"""Repair of the superuser and replication roles, so that they always match the password files.

Open sessions survive a password change, so it would otherwise go unnoticed until standbys cannot connect to a new
primary. If the agent itself is locked out, it uses peer authentication until the password is restored.
"""

import asyncio
import secrets
from collections.abc import Mapping
from typing import Final

from holdfast.core.model.errors import PostgresError
from holdfast.core.pgwire.scram import ITERATIONS, ScramKeys, ScramSecret, derive_keys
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
    """Periodic check and repair of the superuser's and the replication role's logins on one server."""

    def __init__(self, instance: Instance) -> None:
        self._instance = instance
        self._verified: dict[str, tuple[str, str]] = {}
        """For each role, the stored secret and the password that were last verified to match."""
        self._keys: dict[str, ScramKeys] = {}
        self._replication_password: str | None = None
        """The password for which the walreceiver's password file was last refreshed."""

    def get_keys(self, role: str, password: str) -> ScramKeys | None:
        """Return the keys for a login as ``role``, if a check has found that it has this password."""
        verified = self._verified.get(role)
        return self._keys[role] if verified is not None and verified[1] == password else None

    def _read_passwords(self) -> dict[str, str]:
        settings = self._instance.settings
        return {
            SUPERUSER: read_secret(settings.superuser_password_file, "postgres.superuser_password_file"),
            REPLICATION_ROLE: read_secret(settings.replication_password_file, "postgres.replication_password_file"),
        }

    async def restore(self, *, is_primary: bool) -> tuple[str, ...]:
        """Restore the roles that can no longer log in, and return their names.

        A standby only keeps the agent's access until the primary's repair is replicated. Raises `PostgresError`, or
        `ConfigurationError` if a password file is unreadable.
        """
        instance = self._instance
        passwords = await instance.run_disk_io("passwords", self._read_passwords)
        instance.password = passwords[SUPERUSER]
        if instance.running and passwords[REPLICATION_ROLE] != self._replication_password:
            await instance.refresh_passfile()
            self._replication_password = passwords[REPLICATION_ROLE]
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
                break  # report the restored roles now, and retry the rest next time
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
            if may_log_in and self._verified.get(role) == pair:
                continue
            if may_log_in and (keys := await asyncio.to_thread(_derive_matching_keys, *pair)):
                self._keys[role] = keys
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


def password_matches(stored: str, password: str) -> bool:
    """Return whether ``stored`` is a SCRAM secret of ``password``."""
    return _derive_matching_keys(stored, password) is not None


def _derive_matching_keys(stored: str, password: str) -> ScramKeys | None:
    try:
        secret = ScramSecret.parse(stored)
    except ValueError:
        return None
    keys = derive_keys(password, secret.salt, secret.iterations)
    return keys if keys.to_secret() == secret else None
