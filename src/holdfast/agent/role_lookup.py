"""The routes through which proxies read roles and HBA rules, and have certificates and MD5 responses checked."""

import hmac
import json
import math
import time
from collections.abc import Awaitable, Callable, Collection
from contextvars import ContextVar
from dataclasses import replace
from typing import Final

from aiohttp import web
from pydantic import BaseModel, ValidationError

from holdfast.api.service import NotPrimaryError, ServiceRoute, build_error_response
from holdfast.core.model.errors import ConfigurationError, HoldfastError, PostgresError
from holdfast.core.model.role_lookup import (
    CHECK_PATH,
    ROLE_PATH,
    SOCKET_PATH,
    TRUST_PATH,
    CertificateCheck,
    ClientTrust,
    HbaRule,
    LoginAttempt,
    LoginCheck,
    LoginCheckResult,
    RoleAccess,
    RoleLookup,
    ServerSocket,
    SocketLogin,
    requires_only_scram,
)
from holdfast.core.model.role_version import DATABASE_STATE_SQL, build_role_state_sql
from holdfast.core.pgwire.md5 import compute_md5_response, is_md5_secret
from holdfast.postgres.authentication import (
    ALL_RULES_QUERY,
    IS_PRIVILEGED_SQL,
    build_hba_rules,
    is_mapped,
    read_client_trust,
    read_socket,
)
from holdfast.postgres.instance import Instance
from holdfast.postgres.session import SuperuserSession

_ROLE_STATE: Final = "'role state'"
"""The placeholder for `build_role_state_sql`."""
_ROLE_QUERY: Final = f"""
WITH RECURSIVE wanted AS (SELECT * FROM pg_authid WHERE rolname = %s::text AND rolcanlogin),
     groups (id) AS (SELECT oid FROM wanted UNION SELECT roleid FROM pg_auth_members JOIN groups ON member = id)
SELECT CASE WHEN octet_length(rolpassword) <= 8192 THEN rolpassword END,
       extract(epoch FROM rolvaliduntil)::float8, ARRAY(SELECT pg_get_userbyid(id)::text FROM groups),
       ARRAY(SELECT datname::text FROM pg_database d WHERE NOT has_database_privilege(wanted.oid, d.oid, 'CONNECT')),
       ARRAY(SELECT datname::text FROM pg_database WHERE NOT datallowconn),
       oid::bigint, (SELECT {_ROLE_STATE} FROM wanted r),
       (SELECT json_object_agg(datname, {DATABASE_STATE_SQL})::text FROM wanted r, pg_database d)
  FROM wanted
"""
"""Unlike pg_has_role(), HBA rules do not take a superuser for a member of every role.

Before PostgreSQL 18, a role can make its password as large as it likes, so a large one counts as absent.
"""
_LOOKUP_QUERY: Final = f"""
SELECT * FROM (SELECT coalesce(json_agg(rule)::text, '[]') FROM ({ALL_RULES_QUERY}) rule) rules
  LEFT JOIN ({_ROLE_QUERY}) wanted ON true
"""
"""One statement, because every login waits for it."""
_PRIVILEGE_QUERY: Final = f"SELECT {IS_PRIVILEGED_SQL} FROM pg_authid r WHERE rolname = %s::text"

SERVED_ROLES: Final[ContextVar[Collection[str] | None]] = ContextVar("served_roles", default=None)
"""In the handler of a sidecar's request, the roles that it may serve."""


def _conceal(role: str) -> str:
    """Return a name that no role has, unless the caller may serve ``role``."""
    served = SERVED_ROLES.get()
    return role if served is None or role in served else ""


class RoleReader:
    """Reader of roles and HBA rules from one server."""

    def __init__(self, get_session: Callable[[], SuperuserSession]) -> None:
        self._get_session = get_session
        self._rules_json: str | None = None
        self._rules: tuple[HbaRule, ...] = ()

    async def read(self, name: str) -> RoleLookup:
        """Return the role's credentials and the rules for TCP. Raises `PostgresError`."""
        session = self._get_session()
        query = _LOOKUP_QUERY.replace(_ROLE_STATE, build_role_state_sql(await session.read_major()))
        (row,) = await session.fetch(query, (_conceal(name),))
        rules_json, secret, until_s, member_of, denied, closed, *versions = row
        role_id, role_state, database_states = versions
        rules = tuple(rule for rule in self._parse_rules(rules_json) if rule.type != "local")
        access = RoleAccess(
            member_of=member_of or (),
            denied_databases=denied or (),
            closed_databases=closed or (),
            can_log_in=member_of is not None,
            has_md5_secret=is_md5_secret(secret),
            role_id=role_id or 0,
            role_state=role_state or "",
            database_states=json.loads(database_states or "{}"),
        )
        if access.has_md5_secret:  # the hash is enough to log in, so only `check` reveals it
            secret = None
        until_s = None if until_s in (None, math.inf) else max(until_s, 0)  # JSON has no infinity
        return RoleLookup(secret=secret, valid_until_s=until_s, access=access, hba_rules=rules)

    def _parse_rules(self, rules_json: str) -> tuple[HbaRule, ...]:
        depends_on_interfaces = "samehost" in rules_json or "samenet" in rules_json
        if rules_json == self._rules_json and not depends_on_interfaces:
            return self._rules
        rows = [
            (*columns, file and bytes.fromhex(file.removeprefix("\\x")))
            for *columns, file in (rule.values() for rule in json.loads(rules_json))
        ]
        if all(row[1] is not None for row in rows):
            self._rules = build_hba_rules(rows)
            self._rules_json = rules_json
        elif self._rules_json is None:  # otherwise keep the last valid rules, as the server does
            raise PostgresError("pg_hba.conf has an invalid line: see the column error of pg_hba_file_rules")
        return self._rules

    async def find_socket(self, login: SocketLogin) -> ServerSocket:
        """Return the socket if the login needs a SCRAM password both there and over TCP. Raises `PostgresError`."""
        member_of = (await self.read(login.role)).access.member_of
        attempt = LoginAttempt(None, login.role, login.database, member_of, login.is_encrypted)
        attempts = [replace(attempt, is_local=True), *(replace(attempt, host=host) for host in login.hosts)]
        if not member_of or not all(requires_only_scram(self._rules, each) for each in attempts):
            return ServerSocket()
        return await read_socket(self._get_session(), needs_tls=login.is_encrypted)

    async def read_trust(self, known_digest: str = "") -> ClientTrust:
        """Return the CAs and revocation lists, without their text if the caller has it. Raises `PostgresError`."""
        trust = await read_client_trust(self._get_session().fetch)
        return trust.model_copy(update={"pem": ""}) if trust.digest == known_digest else trust

    async def check(self, check: LoginCheck) -> LoginCheckResult:
        """Check a certificate or an MD5 response. Raises `PostgresError`."""
        roles = await self._get_session().fetch(_ROLE_QUERY, (_conceal(check.role),))
        if not roles:
            return LoginCheckResult(refusal="the role does not exist or cannot log in")
        secret, until_s, member_of, *_ = roles[0]
        proof = check.proof
        if isinstance(proof, CertificateCheck):
            return await self._check_certificate(check.role, frozenset(member_of), proof)
        if not is_md5_secret(secret) or (until_s is not None and until_s < time.time()):
            return LoginCheckResult(refusal="the role has no MD5 password, or it has expired")
        expected = compute_md5_response(secret, bytes.fromhex(proof.salt_hex))
        if not hmac.compare_digest(expected, proof.response.encode()):
            return LoginCheckResult(refusal="the password does not match")
        return LoginCheckResult(refusal=None, md5_secret=secret)

    async def _check_certificate(
        self, role: str, member_of: frozenset[str], proof: CertificateCheck
    ) -> LoginCheckResult:
        fetch = self._get_session().fetch
        trust = await self.read_trust()
        if trust.error is not None or trust.digest != proof.trust_digest:
            outdated = "the handshake did not use the server's current CAs and revocation lists"
            return LoginCheckResult(refusal=trust.error or outdated)
        try:
            if proof.name is not None and proof.map:
                is_match = await is_mapped(fetch, proof.map, proof.name, role, member_of)
            else:
                is_match = proof.name in (None, role)
        except ConfigurationError as error:
            return LoginCheckResult(refusal=str(error))
        if not is_match:
            return LoginCheckResult(refusal=f"the certificate's name {proof.name!r} does not match the role")
        if proof.is_sole_proof and await fetch(_PRIVILEGE_QUERY, (role,)) != [(False,)]:
            return LoginCheckResult(refusal="the role is privileged", is_forbidden=True)
        return LoginCheckResult(refusal=None)

    def build_routes(self) -> list[ServiceRoute]:
        async def read(request: web.Request) -> BaseModel:
            if not (name := request.query.get("name")) or "\0" in name:
                raise ConfigurationError("the query parameter name must be the name of a role")
            lookup = await self.read(name)
            return lookup.model_copy(update={"caller_address": request.remote})

        async def check(request: web.Request) -> BaseModel:
            try:
                body = LoginCheck.model_validate_json(await request.read())
            except ValidationError:  # its text would contain the proof
                raise ConfigurationError("the request must have a role and a proof") from None
            return await self.check(body)

        async def find_socket(request: web.Request) -> BaseModel:
            try:
                login = SocketLogin.model_validate_json(await request.read())
            except ValidationError:
                raise ConfigurationError("the request must have a role, a database, hosts and is_encrypted") from None
            return await self.find_socket(login)

        return [
            _build_route("GET", ROLE_PATH, read),
            _build_route("POST", SOCKET_PATH, find_socket),
            _build_route("POST", CHECK_PATH, check),
            _build_route("GET", TRUST_PATH, lambda request: self.read_trust(request.query.get("known", ""))),
        ]


def build_role_routes(instance: Instance | None) -> list[ServiceRoute]:
    """Return the routes for a node's server, or for a witness if ``instance`` is None."""

    def get_session() -> SuperuserSession:
        if instance is None or instance.configuration.isolation_hba is not None:
            raise NotPrimaryError("this node is a witness or is isolated: ask the agent of the primary")
        return instance.get_session("role lookup")

    return RoleReader(get_session).build_routes()


def _build_route(method: str, path: str, answer: Callable[[web.Request], Awaitable[BaseModel]]) -> ServiceRoute:
    async def handle(request: web.Request) -> web.Response:
        try:
            return web.json_response(text=(await answer(request)).model_dump_json())
        except HoldfastError as error:
            return build_error_response(error)

    return ServiceRoute(method, path, handle, needs_cluster_token=True)
