"""Who may log in, and the keys to log in elsewhere as them."""

from __future__ import annotations

import hashlib
import hmac
import math
import re
import secrets
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from weakref import WeakValueDictionary

import structlog

from holdfast.model.errors import ConfigurationError
from holdfast.pgwire.scram import ITERATIONS, ScramKeys, ScramSecret, derive_keys
from holdfast.proxy.net.limits import CACHED_USERS_MAX, KEYS_PER_CACHED_USER_MAX

log = structlog.get_logger(__name__)

_LINE = re.compile(r'\A(?P<user>"(?:[^"]|"")+"|[^\s"]+)\s+(?P<secret>"(?:[^"]|"")*"|\S.*)\Z')
_SALT_BYTES = 16


class KeysMissingError(Exception):
    """Nothing known here lets us log in with that salt; the message names the setting and the fix."""


@dataclass(slots=True, weakref_slot=True, eq=False)
class UserCredentials:
    """What is known of one."""

    password: str | None = field(default=None, repr=False)
    secret: ScramSecret | None = None
    keys: dict[tuple[bytes, int], ScramKeys] = field(default_factory=dict, repr=False)
    valid_until_s: float = math.inf
    """Nobody may log in with it later, in seconds since 1970."""
    fetched_s: float = 0.0
    """When a server said so, by the monotonic clock."""


class UserRegistry:
    """The users file: ``user password`` or ``user SCRAM-SHA-256$…`` a line; either may be in double quotes.

    With stored secrets only (copied from ``pg_authid.rolpassword``), the key towards the servers is learned when the
    user logs in here.

    Beside them are users that the servers were asked for (`lookup.Lookup`). They are kept for as long as their sessions
    keep them (`UserCredentials`), and those that logged in last for longer.
    """

    def __init__(self, users: dict[str, UserCredentials]) -> None:
        self._users = users
        self._queried_users: WeakValueDictionary[str, UserCredentials] = WeakValueDictionary()
        self._cached_users: dict[str, UserCredentials] = {}
        self._mock_auth_key = secrets.token_bytes(32)

    @classmethod
    def parse(cls, text: str, origin: str = "users_file") -> UserRegistry:
        """Read the file's text; raises ConfigurationError that names the line, never the secret."""
        users: dict[str, UserCredentials] = {}
        for number, raw in enumerate(text.splitlines(), 1):
            line = raw.strip()
            if not line or line[0] in "#;":
                continue
            match = _LINE.match(line)
            if match is None:
                raise ConfigurationError(f"{origin}, line {number}: expected a user and a password or SCRAM secret")
            name, secret = _unquote(match["user"]), _unquote(match["secret"])
            if name in users:
                raise ConfigurationError(f"{origin}, line {number}: user {name!r} is listed twice; keep one line")
            users[name] = _parse_credentials(secret, f"{origin}, line {number}")
        return cls(users)

    @classmethod
    def load(cls, path: Path) -> UserRegistry:
        """Read the file; raises ConfigurationError. Warns if others than its owner may read it."""
        try:
            text = path.read_text(encoding="utf-8")
            mode = path.stat().st_mode
        except (OSError, UnicodeDecodeError) as error:
            reason = error.strerror if isinstance(error, OSError) else "it is not UTF-8"
            raise ConfigurationError(f"setting proxy.users_file: {path} cannot be read: {reason}") from error
        if mode & 0o077:
            log.warning("users_file.readable_by_others", path=str(path), fix=f"chmod 600 {path}")
        return cls.parse(text, f"proxy.users_file {path}")

    def __contains__(self, name: str) -> bool:
        return name in self._users

    def __iter__(self) -> Iterator[str]:
        return iter(self._users)

    def __len__(self) -> int:
        return len(self._users)

    def replace_users(self, new_users: UserRegistry) -> None:
        """The file was read again: from now on these are the users. Keys that were learned stay with their secrets."""
        for name, user in new_users._users.items():
            existing = self._users.get(name)
            if existing is None or existing.password != user.password:
                continue
            if user.password is not None or existing.secret == user.secret:
                user.keys, user.secret = existing.keys, existing.secret
        self._users = new_users._users

    def find_valid_user(self, name: str) -> UserCredentials | None:
        """A user of the file, or one that a server has named. Whoever logs in keeps it for as long as he is there."""
        user = self._users.get(name) or self._cached_users.get(name)
        return user if user is not None and time.time() < user.valid_until_s else None

    def get_secret(self, name: str) -> tuple[ScramSecret, bool]:
        """What to check a client against, and whether it exists: strangers get one that never fits."""
        user = self.find_valid_user(name)
        salt = hmac.digest(self._mock_auth_key, name.encode(), "sha256")[:_SALT_BYTES]
        if user is None:
            mock_key = hashlib.sha256(salt + self._mock_auth_key).digest()
            return ScramSecret(salt, ITERATIONS, mock_key, mock_key), False
        if user.secret is None:
            user.secret = self._derive(user, salt, ITERATIONS).to_secret()
        return user.secret, True

    def seed_mock_auth(self, name: str) -> None:
        """Make what strangers get of this user's secret, if it has one: so it is the same after a restart, and at other
        proxies, as it is of those who exist.
        """
        user = self._users.get(name)
        seed = user and (user.password or (user.secret and user.secret.to_stored()))
        if seed:
            self._mock_auth_key = hmac.digest(seed.encode(), b"strangers", "sha256")

    def add_keys(self, name: str, keys: ScramKeys) -> None:
        """Keep what a client proved to have."""
        user = self._users.get(name) or self._queried_users.get(name)
        if user is None:
            return
        user.keys.pop((keys.salt, keys.iterations), None)  # the newest come last
        user.keys[keys.salt, keys.iterations] = keys
        if name not in self._users and len(user.keys) > KEYS_PER_CACHED_USER_MAX:
            del user.keys[next(iter(user.keys))]

    def iter_learned_keys(self) -> Iterator[tuple[str, list[ScramKeys]]]:
        """Users whose keys are known only because they have logged in here, and those keys."""
        for name, user in {**self._queried_users, **self._users}.items():
            if user.keys and (user.password is None or name not in self._users):
                yield name, list(user.keys.values())

    def update_queried_user(self, name: str, text: str | None, valid_until_s: float = math.inf) -> None:
        """A server has said what it stores as a user's password; None: nothing, or there is no such user.

        Raises ConfigurationError if nobody can log in with that.
        """
        user = self._queried_users.get(name)
        self._cached_users.pop(name, None)
        if text is None:
            return
        fetched = _parse_credentials(text, f"user {name!r} as the servers know it")
        if user is None:
            user = self._queried_users[name] = fetched
        elif fetched.password is None or fetched.password != user.password:  # else its secret was made of it
            user.password, user.secret = fetched.password, fetched.secret
        user.valid_until_s, user.fetched_s = valid_until_s, time.monotonic()
        self._cache_user(name, user)

    def import_keys(self, name: str, keys: ScramKeys) -> None:
        """The proxy whose place this one takes had learned these keys."""
        if name not in self._users:
            user = self._queried_users.get(name) or UserCredentials()
            user.secret, user.fetched_s = keys.to_secret(), time.monotonic()
            self._queried_users[name] = user
            self._cache_user(name, user)
        self.add_keys(name, keys)

    def _cache_user(self, name: str, user: UserCredentials) -> None:
        self._cached_users.pop(name, None)
        self._cached_users[name] = user
        if len(self._cached_users) > CACHED_USERS_MAX:
            del self._cached_users[next(iter(self._cached_users))]

    def is_from_auth_query(self, name: str) -> bool:
        """Whether a user is known from the servers, and only from there."""
        return name not in self._users and name in self._queried_users

    def get_cache_age_s(self, name: str) -> float:
        """How long ago a server has named this user; infinite if none did, or it was forgotten."""
        user = self._cached_users.get(name)
        return time.monotonic() - user.fetched_s if user is not None else math.inf

    def clear_cache(self) -> None:
        """Only those of the file may log in from now on."""
        self._cached_users.clear()

    def get_keys(self, name: str, salt: bytes, iterations: int) -> ScramKeys:
        """The keys for logging in to a server that stores the password with this salt; raises KeysMissing."""
        user = self._users.get(name) or self._queried_users.get(name)
        if user is None:
            raise KeysMissingError(f"proxy.users_file has no user {name!r}: add a line for it")
        existing = user.keys.get((salt, iterations))
        if existing is not None:
            return existing
        if user.password is None and self.is_from_auth_query(name):
            raise KeysMissingError(f"user {name!r} has another password since it logged in: connect again")
        if user.password is None:
            raise KeysMissingError(
                f"proxy.users_file: the SCRAM secret of user {name!r} is not the one that the servers store: "
                "copy it from pg_authid.rolpassword, or list the password"
            )
        return self._derive(user, salt, iterations)

    @staticmethod
    def _derive(user: UserCredentials, salt: bytes, iterations: int) -> ScramKeys:
        keys = derive_keys(user.password or "", salt, iterations)
        user.keys[salt, iterations] = keys
        return keys


def _unquote(text: str) -> str:
    return text[1:-1].replace('""', '"') if text.startswith('"') and text.endswith('"') and len(text) > 1 else text


def _parse_credentials(secret: str, origin: str) -> UserCredentials:
    if not secret:
        raise ConfigurationError(f"{origin}: the password is empty; PostgreSQL refuses such a login")
    if re.fullmatch(r"md5[0-9a-f]{32}", secret):
        raise ConfigurationError(f"{origin}: md5 secrets are not supported; set the password again as scram-sha-256")
    if not secret.startswith("SCRAM-SHA-256$"):
        return UserCredentials(password=secret)
    try:
        return UserCredentials(secret=ScramSecret.parse(secret))
    except ValueError as error:
        raise ConfigurationError(f"{origin}: {error}") from error
