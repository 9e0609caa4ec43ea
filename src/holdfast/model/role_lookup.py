"""The answer of an agent to a proxy's question about a role, and the evaluation of its HBA rules.

Source: PostgreSQL manual, "The pg_hba.conf File".
"""

from __future__ import annotations

from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address
from typing import Final

from pydantic import BaseModel, Field, IPvAnyNetwork

ROLE_PATH: Final = "/role"
NAME_BYTES_MAX: Final = 63
"""Length to which PostgreSQL truncates the names in a startup message."""

_PASSWORD_METHODS: Final = frozenset({"scram-sha-256", "md5", "password", "trust"})
"""The methods that the proxy's own SCRAM authentication satisfies."""


class HbaRule(BaseModel, frozen=True):
    """A rule for TCP connections from the view `pg_hba_file_rules`. ``networks`` is null for a host name."""

    line: int
    type: str
    databases: tuple[str, ...]
    users: tuple[str, ...]
    networks: tuple[IPvAnyNetwork, ...] | None
    method: str
    options: tuple[str, ...] = ()


class RoleAccess(BaseModel, frozen=True):
    """The memberships and privileges that a login needs. PostgreSQL does not check them for a pooled connection."""

    member_of: frozenset[str] = frozenset()
    """The role itself and the roles of which it is a direct or indirect member."""
    denied_databases: frozenset[str] = frozenset()
    """The databases on which the role lacks the CONNECT privilege."""
    closed_databases: frozenset[str] = frozenset()
    """The databases with ``ALLOW_CONNECTIONS false``."""


class RoleLookup(BaseModel, frozen=True):
    """A role's credentials and the server's HBA rules. ``secret`` is null if the role cannot log in with a password."""

    secret: str | None = Field(repr=False)
    valid_until_s: float | None
    access: RoleAccess
    hba_rules: tuple[HbaRule, ...]


@dataclass(frozen=True, slots=True)
class LoginAttempt:
    """The properties of a connection that HBA rules test. ``member_of`` includes indirect memberships."""

    host: IPv4Address | IPv6Address | None
    user: str
    database: str
    member_of: frozenset[str]
    is_encrypted: bool
    has_verified_certificate: bool = False
    is_physical_replication: bool = False


def truncate_name(name: str) -> str:
    """Return a name from a startup message as PostgreSQL interprets it."""
    return name.encode()[:NAME_BYTES_MAX].decode(errors="replace")


def find_hba_refusal(rules: tuple[HbaRule, ...], attempt: LoginAttempt) -> str | None:
    """Return why the first matching rule, or the lack of one, refuses the login; None if a password is enough.

    A rule that cannot be evaluated never admits a client, and refuses every client that it might refuse.
    """
    for rule in rules:
        matches = _match_rule(rule, attempt)
        if matches is False:
            continue
        requirement = _find_unmet_requirement(rule, attempt)
        if matches and requirement is None:
            return None
        if matches and rule.method == "reject":
            return f"Line {rule.line} rejects the connection."
        if matches:
            return f"Line {rule.line} requires {requirement}, which the proxy cannot verify."
        if requirement is not None:
            return f"Line {rule.line} may apply, but the proxy cannot evaluate host names and regular expressions."
    return "No line matches. The proxy does not evaluate host names and regular expressions."


def _find_unmet_requirement(rule: HbaRule, attempt: LoginAttempt) -> str | None:
    if rule.method not in _PASSWORD_METHODS:
        return f"the method {rule.method}"
    verified = ("clientcert=verify-ca",) if attempt.has_verified_certificate else ()
    return next((o for o in rule.options if o.startswith("clientcert=") and o not in verified), None)


def _match_rule(rule: HbaRule, attempt: LoginAttempt) -> bool | None:
    """Return whether the rule applies, or None if that is unknown."""
    host = attempt.host
    conditions = (
        rule.type in ("host", "hostnogssenc", "hostssl" if attempt.is_encrypted else "hostnossl"),
        None if rule.networks is None or host is None else any(host in network for network in rule.networks),
        _match_any({_match_database(entry, attempt) for entry in rule.databases}),
        _match_any({_match_user(entry, attempt) for entry in rule.users}),
    )
    return False if False in conditions else None if None in conditions else True


def _match_any(results: set[bool | None]) -> bool | None:
    return True if True in results else None if None in results else False


def _match_database(entry: str, attempt: LoginAttempt) -> bool | None:
    if attempt.is_physical_replication:
        return entry == "replication"
    database = truncate_name(attempt.database)
    if entry.startswith("/") or entry == database == "replication":  # the view omits the quotes of "replication"
        return None
    if entry == "sameuser":
        return database == attempt.user
    if entry in ("samerole", "samegroup"):
        return database in attempt.member_of
    return entry in ("all", database)


def _match_user(entry: str, attempt: LoginAttempt) -> bool | None:
    if entry.startswith("/"):
        return None
    return entry[1:] in attempt.member_of if entry.startswith("+") else entry in ("all", attempt.user)
