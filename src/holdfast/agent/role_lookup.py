"""The route through which proxies read a role's SCRAM secret and the server's HBA rules."""

from __future__ import annotations

import math
import socket
from collections.abc import Callable, Sequence
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from typing import Any, Final

import psutil
from aiohttp import web

from holdfast.api.service import NotPrimaryError, ServiceRoute, build_error_response
from holdfast.model.errors import ConfigurationError, HoldfastError, PostgresError
from holdfast.model.role_lookup import ROLE_PATH, HbaRule, RoleAccess, RoleLookup
from holdfast.postgres.instance import Instance
from holdfast.postgres.session import SuperuserSession

_ROLE_QUERY: Final = """
WITH RECURSIVE wanted AS (SELECT * FROM pg_authid WHERE rolname = %s::text AND rolcanlogin),
     groups (id) AS (SELECT oid FROM wanted UNION SELECT roleid FROM pg_auth_members JOIN groups ON member = id)
SELECT rolpassword, extract(epoch FROM rolvaliduntil)::float8, ARRAY(SELECT pg_get_userbyid(id)::text FROM groups),
       ARRAY(SELECT datname::text FROM pg_database d WHERE NOT has_database_privilege(wanted.oid, d.oid, 'CONNECT')),
       ARRAY(SELECT datname::text FROM pg_database WHERE NOT datallowconn)
  FROM wanted
"""
"""Unlike pg_has_role(), HBA rules do not take a superuser for a member of every role."""
_RULES_QUERY: Final = """
SELECT line_number, type, database, user_name, address, netmask, auth_method, options
  FROM pg_hba_file_rules WHERE type IS DISTINCT FROM 'local'
"""


class RoleReader:
    """Reader of roles and HBA rules from one server."""

    def __init__(self, get_session: Callable[[], SuperuserSession]) -> None:
        self._get_session = get_session
        self._rows: list[tuple[Any, ...]] | None = None
        self._rules: tuple[HbaRule, ...] = ()

    async def read(self, name: str) -> RoleLookup:
        """Return the role's credentials and the rules. Raises `PostgresError`."""
        session = self._get_session()
        rows = await session.fetch(_RULES_QUERY)
        if all(row[1] is not None for row in rows):
            if rows != self._rows or any(row[4] in ("samehost", "samenet") for row in rows):
                self._rows, self._rules = rows, _build_rules(rows)
        elif self._rows is None:  # otherwise keep the last valid rules, as the server does
            raise PostgresError("pg_hba.conf has an invalid line: see the column error of pg_hba_file_rules")
        roles = await session.fetch(_ROLE_QUERY, (name,))
        secret, until_s, member_of, denied, closed = roles[0] if roles else (None, None, (), (), ())
        access = RoleAccess(member_of=member_of, denied_databases=denied, closed_databases=closed)
        until_s = None if until_s in (None, math.inf) else max(until_s, 0)  # JSON has no infinity
        return RoleLookup(secret=secret, valid_until_s=until_s, access=access, hba_rules=self._rules)


def build_role_route(instance: Instance | None) -> ServiceRoute:
    """Return the route for a node's server, or for a witness if ``instance`` is None."""

    def get_session() -> SuperuserSession:
        if instance is None or instance.configuration.isolation_hba is not None:
            raise NotPrimaryError("this node is a witness or is isolated: ask the agent of the primary")
        return instance.get_session("role lookup")

    reader = RoleReader(get_session)

    async def handle(request: web.Request) -> web.Response:
        try:
            if not (name := request.query.get("name")) or "\0" in name:
                raise ConfigurationError("the query parameter name must be the name of a role")
            return web.json_response(text=(await reader.read(name)).model_dump_json())
        except HoldfastError as error:
            return build_error_response(error)

    return ServiceRoute("GET", ROLE_PATH, handle, needs_cluster_token=True)


def _build_rules(rows: Sequence[tuple[Any, ...]]) -> tuple[HbaRule, ...]:
    interfaces = [
        (entry.address.partition("%")[0], entry.netmask)
        for entries in psutil.net_if_addrs().values()
        for entry in entries
        if entry.family in (socket.AF_INET, socket.AF_INET6)
    ]
    keywords = {
        "all": [ip_network("0.0.0.0/0"), ip_network("::/0")],
        "samehost": [ip_network(address) for address, _ in interfaces],
        "samenet": [n for address, mask in interfaces for n in _to_networks(address, mask) or [ip_network(address)]],
    }
    return tuple(
        HbaRule.model_validate(
            {
                "line": line,
                "type": kind,
                "databases": databases,
                "users": users,
                "networks": keywords.get(address) or _to_networks(address, mask),
                "method": method,
                "options": [o for o in options or () if o.startswith("clientcert=")],  # others can be passwords
            }
        )
        for line, kind, databases, users, address, mask, method, options in rows
    )


def _to_networks(address: str, mask: str | None) -> list[IPv4Network | IPv6Network] | None:
    """Return the one network, or None for a host name or a mask that is not a prefix."""
    if mask is None:
        return None
    bits = int(ip_address(mask))
    network = ip_network((address, bits.bit_count()), strict=False)
    return [network] if int(network.netmask) == bits else None
