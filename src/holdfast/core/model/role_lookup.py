"""The answer of an agent to a proxy's question about a role, and the evaluation of its HBA rules.

Source: PostgreSQL manual, "The pg_hba.conf File".
"""

from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address
from typing import Final

from pydantic import BaseModel, Field, IPvAnyAddress, IPvAnyNetwork

from holdfast.core.model.role_version import RoleVersion

ROLE_PATH: Final = "/role"
CHECK_PATH: Final = "/role/check"
TRUST_PATH: Final = "/role/trust"
SOCKET_PATH: Final = "/role/socket"
LOGIN_PATHS: Final = (ROLE_PATH, CHECK_PATH, TRUST_PATH, SOCKET_PATH)
"""The routes that accept the token in ``api.auth_token_file``."""
NAME_BYTES_MAX: Final = 63
"""Length to which PostgreSQL truncates the names in a startup message."""

_PASSWORD_METHODS: Final = frozenset({"scram-sha-256", "md5", "password", "trust"})
"""The methods that the proxy's own SCRAM authentication satisfies."""
_CLEARTEXT_METHODS: Final = frozenset({"ldap", "password", "pam", "radius", "bsd"})


class HbaRule(BaseModel, frozen=True):
    """A rule from the view `pg_hba_file_rules`. ``networks`` is null for a host name, and for the type ``local``."""

    line: int
    type: str
    databases: tuple[str, ...]
    users: tuple[str, ...]
    networks: tuple[IPvAnyNetwork, ...] | None
    method: str
    options: tuple[str, ...] = ()
    """The options clientcert and map, and with ``clientcert=verify-full``, clientname if it is known."""
    directory: str | None = None
    """A digest that is equal for LDAP rules that check a password in the same way."""

    def get_option(self, name: str) -> str | None:
        return next((option.partition("=")[2] for option in self.options if option.startswith(f"{name}=")), None)

    @property
    def needs_certificate(self) -> bool:
        return self.method == "cert" or self.get_option("clientcert") is not None


class RoleAccess(BaseModel, frozen=True):
    """The memberships and privileges that a login needs. PostgreSQL does not check them for a pooled connection."""

    member_of: frozenset[str] = frozenset()
    """The role itself and the roles of which it is a direct or indirect member."""
    denied_databases: frozenset[str] = frozenset()
    """The databases on which the role lacks the CONNECT privilege."""
    closed_databases: frozenset[str] = frozenset()
    """The databases with ``ALLOW_CONNECTIONS false``."""
    can_log_in: bool = False
    has_md5_secret: bool = False
    role_id: int = 0
    role_state: str = ""
    database_states: dict[str, str] = {}
    """With the two fields above, the parts of a `RoleVersion`, by database."""

    def find_version(self, database: str) -> RoleVersion | None:
        """Return None if the database does not exist, or the agent does not report versions."""
        state = self.database_states.get(truncate_name(database))
        return None if state is None else RoleVersion.from_parts(self.role_id, self.role_state, state)


class RoleLookup(BaseModel, frozen=True):
    """A role's credentials and the server's HBA rules. ``secret`` is null unless the role can log in with SCRAM."""

    secret: str | None = Field(repr=False)
    valid_until_s: float | None
    access: RoleAccess
    hba_rules: tuple[HbaRule, ...]
    caller_address: str | None = None
    """The IP address from which the request has arrived, after any NAT."""


class ClientTrust(BaseModel, frozen=True):
    """The server's CAs and revocation lists for clients. ``pem`` is empty after an error, or if the caller has it."""

    digest: str = ""
    pem: str = ""
    checks_revocation: bool = False
    error: str | None = None


class CertificateCheck(BaseModel, frozen=True):
    """A certificate that a proxy has verified. ``name`` is its CN or DN, or null if any name is accepted."""

    trust_digest: str
    name: str | None
    map: str | None
    is_sole_proof: bool


class Md5Check(BaseModel, frozen=True):
    """An MD5 challenge and a client's response."""

    salt_hex: str = Field(pattern="^[0-9a-f]{8}$")
    response: str = Field(repr=False)


class LoginCheck(BaseModel, frozen=True):
    """A proxy's question whether a proof is valid for a role."""

    role: str
    proof: CertificateCheck | Md5Check


class LoginCheckResult(BaseModel, frozen=True):
    """The answer. ``refusal`` is null for a valid proof; ``is_forbidden`` marks one that only proxies must refuse."""

    refusal: str | None
    is_forbidden: bool = False
    md5_secret: str | None = Field(default=None, repr=False)


class SocketLogin(BaseModel, frozen=True):
    """A login of a proxy on the server's host. ``hosts`` and ``is_encrypted`` describe it as it would be over TCP."""

    role: str = Field(pattern=r"^[^\x00]+$")
    database: str
    hosts: tuple[IPvAnyAddress, ...] = Field(min_length=1)
    is_encrypted: bool


class ServerSocket(BaseModel, frozen=True):
    """The directory of a server's Unix socket, and its postmaster. ``directory`` is empty if the login needs TCP."""

    directory: str = ""
    pid: int = 0
    uid: int = 0


@dataclass(frozen=True, slots=True)
class HbaRefusal:
    """The reason why no rule admits a client. If ``is_unsupported``, PostgreSQL itself might admit it."""

    reason: str
    is_unsupported: bool = False


@dataclass(frozen=True, slots=True)
class LoginAttempt:
    """The properties of a connection that HBA rules test. ``member_of`` includes indirect memberships."""

    host: IPv4Address | IPv6Address | None
    user: str
    database: str
    member_of: frozenset[str]
    is_encrypted: bool
    is_physical_replication: bool = False
    has_md5_secret: bool = False
    is_local: bool = False
    """True for a connection through the Unix socket."""


def truncate_name(name: str) -> str:
    """Return a name from a startup message as PostgreSQL interprets it."""
    return name.encode()[:NAME_BYTES_MAX].decode(errors="replace")


def select_hba_rule(rules: tuple[HbaRule, ...], attempt: LoginAttempt) -> HbaRule | HbaRefusal:
    """Return the first matching rule if the proxy can apply it.

    A rule that cannot be evaluated never admits a client, and refuses every client that it might refuse.
    """
    uncertain: list[HbaRule] = []
    for rule in rules:
        matches = _match_rule(rule, attempt)
        if matches is None:
            uncertain.append(rule)
        if not matches:
            continue
        if rule.method == "reject":
            return HbaRefusal(f"Line {rule.line} rejects the connection.")
        if (feature := find_unsupported_feature(rule)) is not None:
            return HbaRefusal(f"Line {rule.line} requires {feature}, which the proxy does not support.", True)
        uncertain = [other for other in uncertain if _get_demands(other, attempt) != _get_demands(rule, attempt)]
        if not uncertain:
            return rule
        break
    if not uncertain:
        return HbaRefusal("No line matches.")
    line = uncertain[0].line
    return HbaRefusal(f"Line {line} may apply, but the proxy cannot evaluate host names and regular expressions.", True)


def select_method(rule: HbaRule, attempt: LoginAttempt) -> str:
    """Return the method with which the proxy authenticates the client. ``trust`` needs a password or a certificate."""
    if rule.method == "trust" and rule.get_option("clientcert") == "verify-full":
        return "cert"
    if rule.method not in _PASSWORD_METHODS:
        return rule.method
    return "md5" if attempt.has_md5_secret and rule.method != "scram-sha-256" else "scram-sha-256"


def _get_demands(rule: HbaRule, attempt: LoginAttempt) -> tuple[object, ...]:
    return select_method(rule, attempt), rule.options, rule.directory


def find_unsupported_feature(rule: HbaRule) -> str | None:
    """Describe the method or option that keeps the proxy from applying a rule, if any."""
    if rule.method not in {*_PASSWORD_METHODS, "cert", "reject"} and not (rule.method == "ldap" and rule.directory):
        return f"the method {rule.method}"
    mode = "verify-full" if rule.method == "cert" else rule.get_option("clientcert")
    if mode not in (None, "verify-ca", "verify-full"):
        return f"the option clientcert={mode}"
    if mode == "verify-full" and rule.get_option("clientname") not in ("CN", "DN"):
        return "options from another file"
    return None


def is_checked_by_directory(rules: tuple[HbaRule, ...], attempt: LoginAttempt, directory: str) -> bool:
    """Return whether a server that asks this connection for a cleartext password must check it with ``directory``."""
    directories = set()
    for rule in rules:
        matches = _match_rule(rule, attempt)
        if matches is not False and rule.method in _CLEARTEXT_METHODS:
            directories.add(rule.directory)
        if matches:
            break
    return directories == {directory}


def requires_only_scram(rules: tuple[HbaRule, ...], attempt: LoginAttempt) -> bool:
    """Return True if the server certainly admits the connection with a SCRAM password, and only with that."""
    for rule in rules:
        matches = _match_rule(rule, attempt)
        if matches is not False and (rule.method != "scram-sha-256" or rule.needs_certificate):
            return False
        if matches:
            return True
    return False


def may_admit_host(rules: tuple[HbaRule, ...], host: IPv4Address | IPv6Address, *, is_encrypted: bool) -> bool:
    """Return False if the rules certainly admit no application from ``host``."""
    types = "host", "hostnogssenc", "hostssl" if is_encrypted else "hostnossl"
    for rule in rules:
        if rule.networks is not None and not any(host in network for network in rule.networks):
            continue
        if rule.method == "reject":
            if rule.networks and rule.type in types and "all" in rule.databases and "all" in rule.users:
                return False
        elif rule.users != ("holdfast_replication",) and rule.databases != ("replication",):
            return True
    return False


def may_apply_to_role(rule: HbaRule, user: str, member_of: frozenset[str]) -> bool:
    """Return whether the user field of a rule matches a role, or cannot be evaluated."""
    attempt = LoginAttempt(None, user, "", member_of, True)
    return any(_match_user(entry, attempt) is not False for entry in rule.users)


def _match_rule(rule: HbaRule, attempt: LoginAttempt) -> bool | None:
    """Return whether the rule applies, or None if that is unknown."""
    host = attempt.host
    tcp_types = "host", "hostnogssenc", "hostssl" if attempt.is_encrypted else "hostnossl"
    is_in_networks = None if rule.networks is None or host is None else any(host in net for net in rule.networks)
    conditions = (
        rule.type == "local" if attempt.is_local else rule.type in tcp_types,
        attempt.is_local or is_in_networks,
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
