"""Credentials for authenticating clients and for logging in to servers on their behalf."""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import math
import os
import re
import secrets
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from weakref import WeakValueDictionary

import structlog

from holdfast.core.config.settings import ListenerSettings
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.role_lookup import HbaRule, RoleAccess
from holdfast.core.pgwire.md5 import is_md5_secret
from holdfast.core.pgwire.replication import ReplicationMode, get_replication_mode
from holdfast.core.pgwire.scram import ITERATIONS, ScramKeys, ScramSecret, derive_keys
from holdfast.proxy.net.limits import CACHED_USERS_MAX, KEYS_PER_CACHED_USER_MAX

log = structlog.get_logger(__name__)

MIN_CREDENTIALS_PAUSE_S = 2.0
MAX_CREDENTIALS_PAUSE_S = 300.0
"""Bounds of the doubling pause after a server has refused a session's LDAP password; attempts can lock the account."""


_LINE = re.compile(r'\A(?P<user>"(?:[^"]|"")+"|[^\s"]+)\s+(?P<secret>"(?:[^"]|"")*"|\S.*)\Z')
_SALT_BYTES = 16
_HASHING_THREAD = ThreadPoolExecutor(1, "scram")
"""A role chooses the iteration count of its secret, and can change the salt before each login."""


class KeysMissingError(Exception):
    """No password or SCRAM key matches the server's salt. The message names the fix."""


@dataclass(slots=True, weakref_slot=True, eq=False)
class UserCredentials:
    """A user's password or SCRAM secret, and SCRAM keys by salt and iteration count."""

    password: str | None = field(default=None, repr=False)
    secret: ScramSecret | None = None
    keys: dict[tuple[bytes, int], ScramKeys] = field(default_factory=dict, repr=False)
    valid_until_s: float = math.inf
    """Expiry of the password, as a Unix time."""
    fetched_s: float = 0.0
    """Monotonic time of the authentication query that returned these credentials."""
    access: RoleAccess | None = None
    """The user's memberships and privileges, if an agent has reported them."""


@dataclass(frozen=True, slots=True)
class LoginPause:
    """A server's refusal of `ServerCredentials`, and the monotonic time until which they are not tried again."""

    refusal: str
    duration_s: float
    until_s: float


@dataclass(slots=True, weakref_slot=True, eq=False)
class ServerCredentials:
    """The means, other than SCRAM keys, of logging in to servers for the sessions of one user and database.

    They are never used to authenticate a client.
    """

    ldap_password: bytes | None = field(default=None, repr=False)
    md5_secret: str | None = field(default=None, repr=False)
    uses_certificate: bool = False
    pauses: dict[str, LoginPause] = field(default_factory=dict)
    """By node, if the last attempt there has failed. Only that node may lack the directory or the CA."""

    def is_paused(self, node: str) -> bool:
        return node in self.pauses and time.monotonic() < self.pauses[node].until_s

    def record_refusal(self, node: str, text: str) -> None:
        """Pause the attempts: the server reports a changed password and a failed directory in the same way."""
        if self.is_paused(node):  # concurrent failures count once
            return
        duration_s = MIN_CREDENTIALS_PAUSE_S
        if node in self.pauses and self.ldap_password is not None:
            duration_s = min(2 * self.pauses[node].duration_s, MAX_CREDENTIALS_PAUSE_S)
        self.pauses[node] = LoginPause(text, duration_s, time.monotonic() + duration_s)

    def record_success(self, node: str) -> None:
        self.pauses.pop(node, None)


class UserRegistry:
    """Users from the users file, and users looked up through the agents or with ``proxy.auth_query``.

    Each line of the file is ``user password`` or ``user SCRAM-SHA-256$…``; either field may be in double quotes. If
    only a stored secret is known, the ClientKey for server logins is recovered when the client authenticates.

    Queried users are kept while a session refers to their `UserCredentials`. The most recent are also cached.
    """

    def __init__(self, users: dict[str, UserCredentials]) -> None:
        self._users = users
        self._queried_users: WeakValueDictionary[str, UserCredentials] = WeakValueDictionary()
        self._cached_users: dict[str, UserCredentials] = {}
        self._server_credentials: WeakValueDictionary[tuple[str, str], ServerCredentials] = WeakValueDictionary()
        self._mock_auth_key = secrets.token_bytes(32)
        self.hba_rules: tuple[HbaRule, ...] = ()
        """The server's ``pg_hba.conf`` rules, as an agent last reported them."""
        self.console_users: UserRegistry | None = None
        """The users file, if it applies only to the admin console."""

    @classmethod
    def from_settings(cls, proxy: ListenerSettings) -> UserRegistry:
        """Read the users file. With lookups through the agents, it cannot override a role's real password."""
        users = cls.load(proxy.users_file)
        if proxy.auth_token_file is not None:
            users, console_users = cls({}), users
            users.console_users = console_users
        return users

    @classmethod
    def parse(cls, text: str, origin: str = "users_file") -> UserRegistry:
        """Parse a users file. Raises `ConfigurationError` with the line number, never the secret."""
        users: dict[str, UserCredentials] = {}
        for number, raw in enumerate(text.splitlines(), 1):
            line = raw.strip()
            if not line or line[0] in "#;":
                continue
            match = _LINE.match(line)
            if match is None:
                raise ConfigurationError(f"{origin}, line {number}: expected a user and a password or SCRAM secret")
            name = _unquote(match["user"])
            secret = _unquote(match["secret"])
            if name in users:
                raise ConfigurationError(f"{origin}, line {number}: user {name!r} is listed twice; keep one line")
            users[name] = _parse_credentials(secret, f"{origin}, line {number}")
        return cls(users)

    @classmethod
    def load(cls, path: Path | None) -> UserRegistry:
        """Read a users file, and warn if group or others have access to it. Raises `ConfigurationError`."""
        if path is None:
            return cls({})
        try:
            text = path.read_text(encoding="utf-8")
            status = path.stat()
        except (OSError, UnicodeDecodeError) as error:
            reason = error.strerror if isinstance(error, OSError) else "invalid UTF-8"
            raise ConfigurationError(f"setting proxy.users_file: {path} cannot be read: {reason}") from error
        is_read_through_group = status.st_uid == 0 and os.geteuid() != 0  # as PostgreSQL allows for a key
        if status.st_mode & (0o037 if is_read_through_group else 0o077):
            log.warning("users_file.readable_by_others", path=str(path), fix=f"chmod 600 {path}")
        return cls.parse(text, f"proxy.users_file {path}")

    def __contains__(self, name: str) -> bool:
        return name in self._users

    def __iter__(self) -> Iterator[str]:
        return iter(self._users)

    def __len__(self) -> int:
        return len(self._users)

    def replace_users(self, new_users: UserRegistry) -> None:
        """Replace the file's users after a reload. Keep the recovered keys of users whose secret is unchanged."""
        for name, user in new_users._users.items():
            existing = self._users.get(name)
            if existing is None or existing.password != user.password:
                continue
            if user.password is not None or existing.secret == user.secret:
                user.keys = existing.keys
                user.secret = existing.secret
        self._users = new_users._users
        self.console_users = new_users.console_users

    def find_valid_user(self, name: str) -> UserCredentials | None:
        """Return a user's unexpired credentials. A session must keep the reference for its lifetime."""
        user = self._users.get(name) or self._cached_users.get(name)
        if user is None or (user.password is None and user.secret is None):
            return None
        return user if time.time() < user.valid_until_s else None

    def share_credentials(self, parameters: Mapping[str, str], verified: ServerCredentials) -> ServerCredentials:
        """Use ``verified`` for the user and database in a startup message, for as long as the result is referenced."""
        shared = self._server_credentials.setdefault(_get_login_key(parameters), verified)
        shared.ldap_password = verified.ldap_password or shared.ldap_password
        shared.md5_secret = verified.md5_secret or shared.md5_secret
        shared.uses_certificate |= verified.uses_certificate
        shared.pauses.clear()
        return shared

    def get_credentials(self, parameters: Mapping[str, str]) -> ServerCredentials:
        """Return the credentials for a startup message, which are empty if its clients use only SCRAM."""
        return self._server_credentials.get(_get_login_key(parameters)) or ServerCredentials()

    def get_secret(self, name: str) -> tuple[ScramSecret, bool]:
        """Return the user's SCRAM secret and whether the user exists. Unknown users get a mock that never matches."""
        user = self.find_valid_user(name)
        salt = hmac.digest(self._mock_auth_key, name.encode(), "sha256")[:_SALT_BYTES]
        if user is None:
            mock_key = hashlib.sha256(salt + self._mock_auth_key).digest()
            return ScramSecret(salt, ITERATIONS, mock_key, mock_key), False
        if user.secret is None:
            user.secret = derive_keys(user.password or "", salt, ITERATIONS).to_secret()
        return user.secret, True

    def seed_mock_auth(self, name: str, token: str | None = None) -> None:
        """Derive mock secrets from the token or this user's secret, so that they too match across proxies."""
        user = self._users.get(name)
        seed = token or (user and (user.password or (user.secret and user.secret.to_stored())))
        if seed:
            self._mock_auth_key = hmac.digest(seed.encode(), b"mock authentication", "sha256")

    def add_keys(self, name: str, keys: ScramKeys) -> None:
        """Store the keys recovered from a client's SCRAM proof, unless the password itself is known."""
        user = self._users.get(name) or self._queried_users.get(name)
        if user is None or user.password is not None:  # the proof may be for the password before a change
            return
        user.keys.pop((keys.salt, keys.iterations), None)  # keep the newest last
        user.keys[keys.salt, keys.iterations] = keys
        if name not in self._users and len(user.keys) > KEYS_PER_CACHED_USER_MAX:
            del user.keys[next(iter(user.keys))]

    def update_queried_user(
        self, name: str, text: str | None, valid_until_s: float = math.inf, access: RoleAccess | None = None
    ) -> None:
        """Store the result of an authentication query. ``text`` is None if the user or the password does not exist.

        Raises `ConfigurationError` if the secret is unusable.
        """
        user = self._queried_users.get(name)
        self._cached_users.pop(name, None)
        if text is None and not (access is not None and access.can_log_in):
            return
        fetched = UserCredentials() if text is None else _parse_credentials(text, f"password of role {name!r}")
        if user is None:
            user = self._queried_users[name] = fetched
        elif fetched.password is None or fetched.password != user.password:  # otherwise keep the derived secret
            user.password = fetched.password
            user.secret = fetched.secret
            if fetched.password is not None:  # the keys are those of the former password
                user.keys = {}
        user.valid_until_s = valid_until_s
        user.fetched_s = time.monotonic()
        user.access = access
        self._cache_user(name, user)

    def _cache_user(self, name: str, user: UserCredentials) -> None:
        self._cached_users.pop(name, None)
        self._cached_users[name] = user
        if len(self._cached_users) > CACHED_USERS_MAX:
            del self._cached_users[next(iter(self._cached_users))]

    def is_from_auth_query(self, name: str) -> bool:
        return name not in self._users and name in self._queried_users

    def get_cache_age_s(self, name: str) -> float:
        """Return the age of the user's cached credentials, or infinity if there are none."""
        user = self._cached_users.get(name)
        return time.monotonic() - user.fetched_s if user is not None else math.inf

    def get_access(self, name: str) -> RoleAccess | None:
        """Return the `UserCredentials.access` of a cached user, even if the password has expired."""
        user = self._cached_users.get(name)
        return user.access if user is not None else None

    def clear_cache(self) -> None:
        self._cached_users.clear()

    async def get_keys(self, name: str, salt: bytes, iterations: int) -> ScramKeys:
        """Return the keys for a server that uses this salt and iteration count. Raises `KeysMissingError`."""
        user = self._users.get(name) or self._queried_users.get(name)
        if user is None:
            raise KeysMissingError(f"proxy.users_file has no user {name!r}: add a line for it")
        if (existing := user.keys.get((salt, iterations))) is not None:
            return existing
        if user.password is None and not user.keys and self.is_from_auth_query(name):
            raise KeysMissingError(
                f"the server requires a SCRAM password that user {name!r} has not logged in with: reconnect, and use "
                "the same HBA method for the addresses of the clients and of the proxies"
            )
        if user.password is None and self.is_from_auth_query(name):
            raise KeysMissingError(f"the password of user {name!r} has changed since login: reconnect")
        if user.password is None:
            raise KeysMissingError(
                f"proxy.users_file: the SCRAM secret of user {name!r} differs from the server's: "
                "copy it from pg_authid.rolpassword, or list the password"
            )
        if iterations <= ITERATIONS:
            return self._derive(user, salt, iterations)
        return await asyncio.get_running_loop().run_in_executor(_HASHING_THREAD, self._derive, user, salt, iterations)

    @staticmethod
    def _derive(user: UserCredentials, salt: bytes, iterations: int) -> ScramKeys:
        # Concurrent logins wait for the same keys.
        keys = user.keys.get((salt, iterations)) or derive_keys(user.password or "", salt, iterations)
        user.keys[salt, iterations] = keys
        return keys


def _get_login_key(parameters: Mapping[str, str]) -> tuple[str, str]:
    user = parameters["user"]
    is_physical = get_replication_mode(parameters) is ReplicationMode.PHYSICAL
    return user, "" if is_physical else parameters.get("database") or user


def _unquote(text: str) -> str:
    return text[1:-1].replace('""', '"') if text.startswith('"') and text.endswith('"') and len(text) > 1 else text


def _parse_credentials(secret: str, origin: str) -> UserCredentials:
    if not secret:
        raise ConfigurationError(f"{origin}: the password is empty; PostgreSQL refuses such a login")
    if is_md5_secret(secret):
        raise ConfigurationError(f"{origin}: md5 secrets are not supported; set the password again as scram-sha-256")
    if not secret.startswith("SCRAM-SHA-256$"):
        return UserCredentials(password=secret)
    try:
        return UserCredentials(secret=ScramSecret.parse(secret))
    except ValueError as error:
        raise ConfigurationError(f"{origin}: {error}") from error
