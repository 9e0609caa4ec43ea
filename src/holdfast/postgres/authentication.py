"""Readers of a server's HBA rules, user name maps, client CAs and revocation lists.

Source: PostgreSQL manual, "Client Authentication" and "Secure TCP/IP Connections with SSL".
"""

import hashlib
import re
import socket
from collections.abc import Awaitable, Callable, Sequence
from functools import lru_cache
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from pathlib import Path
from typing import Any, Final

import psutil
from psycopg.errors import InvalidRegularExpression

from holdfast.core.model.errors import ConfigurationError, PostgresError
from holdfast.core.model.hba import split_records
from holdfast.core.model.role_lookup import ClientTrust, HbaRule, ServerSocket
from holdfast.postgres.config import REPLICATION_ROLE
from holdfast.postgres.config_files import ConfigReader
from holdfast.postgres.process import PidFile
from holdfast.postgres.session import SuperuserSession
from holdfast.system.threads import run_in_thread

Fetch = Callable[[str, Sequence[Any]], Awaitable[list[tuple[Any, ...]]]]
"""Function that runs a statement with parameters as a superuser, and returns its rows."""

ALL_RULES_QUERY: Final = """
SELECT line_number, type, database, user_name, address, netmask, auth_method, options,
       CASE WHEN 'clientcert=verify-full' = ANY (options)
            THEN pg_read_binary_file(coalesce(to_jsonb(r) ->> 'file_name', current_setting('hba_file'))) END
  FROM pg_hba_file_rules r
"""
"""The view omits the option clientname, so the file is needed too. The column file_name exists since version 16."""
RULES_QUERY: Final = f"{ALL_RULES_QUERY} WHERE type IS DISTINCT FROM 'local'"
"""The rules for TCP connections."""
IS_PRIVILEGED_SQL: Final = f"""EXISTS (
SELECT FROM pg_authid p WHERE pg_has_role(r.oid, p.oid, 'MEMBER')
   AND (p.rolsuper OR p.rolcreaterole AND current_setting('server_version_num')::int < 160000 OR p.rolname IN
        ('{REPLICATION_ROLE}', 'pg_execute_server_program', 'pg_read_server_files', 'pg_write_server_files')))
"""
"""True if the role ``r`` is a superuser or Holdfast's own, or can obtain the privileges of one."""

_TRUST_QUERY: Final = """
SELECT current_setting('data_directory'), current_setting('ssl_ca_file'), current_setting('ssl_crl_file'),
       current_setting('ssl_crl_dir')
"""
_HAS_RELOADED_QUERY: Final = "SELECT pg_conf_load_time() > backend_start FROM pg_stat_get_activity(pg_backend_pid())"
_SOCKET_QUERY: Final = f"""
SELECT current_setting('data_directory'), current_setting('unix_socket_directories'), current_setting('hba_file'),
       extract(epoch FROM pg_conf_load_time())::float8
 WHERE (current_setting('ssl')::bool OR NOT %s) AND NOT EXISTS (SELECT FROM pg_hba_file_rules WHERE type IS NULL)
   AND NOT ({_HAS_RELOADED_QUERY})
"""
"""A server does not load a file with an invalid line."""
_IDENT_QUERY: Final = "SELECT current_setting('ident_file'), current_setting('server_version_num')::int >= 160000"
_MATCH_QUERY: Final = """
SELECT regexp_match(name COLLATE "C", pattern)
  FROM unnest(%s::text[], %s::text[]) WITH ORDINALITY AS t (name, pattern, position) ORDER BY position
"""
_PUBLIC_PEM: Final = re.compile(r"(?m)^-----BEGIN ((?:TRUSTED )?CERTIFICATE|X509 CRL)-----[^-]*-----END \1-----")
_HASHED_CRL_NAME: Final = re.compile(r"[0-9a-f]{8}\.r\d+")
_CAPTURING_GROUP: Final = re.compile(r"\\.|\[\^?\]?(?:\[:\w+:\]|\\.|[^\]])*\]|(\((?!\?))")


def build_hba_rules(rows: Sequence[tuple[Any, ...]]) -> tuple[HbaRule, ...]:
    """Convert the valid rows of `RULES_QUERY`. The result contains no secret."""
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
                "options": _select_options(options or (), file, line),
                "directory": _identify_directory(options) if method == "ldap" else None,
            }
        )
        for line, kind, databases, users, address, mask, method, options, file in rows
        if kind is not None
    )


def _to_networks(address: str, mask: str | None) -> list[IPv4Network | IPv6Network] | None:
    """Return the one network, or None for a host name or a mask that is not a prefix."""
    if mask is None:
        return None
    bits = int(ip_address(mask))
    network = ip_network((address, bits.bit_count()), strict=False)
    return [network] if int(network.netmask) == bits else None


def _select_options(options: Sequence[str], file: bytes | None, line: int) -> list[str]:
    """Return the options for certificates; others can be passwords. clientname is absent if it is unknown."""
    selected = [option for option in options if option.startswith(("clientcert=", "map="))]
    fields = split_records((file or b"").decode(errors="replace")).get(line, [])[4:]
    tokens = [token.replace('"', "") for field in fields for token in field]
    if {"cert", "clientcert=verify-full"} & set(tokens) and not any(token.startswith("@") for token in tokens):
        selected.append(next((t for t in reversed(tokens) if t.startswith("clientname=")), "clientname=CN"))
    return selected


def _identify_directory(options: Sequence[str]) -> str:
    # A digest of the password would allow guessing it.
    public = [option for option in options if option.startswith("ldap") and not option.startswith("ldapbindpasswd=")]
    return hashlib.sha256("\0".join(public).encode()).hexdigest()


async def read_socket(session: SuperuserSession, *, needs_tls: bool) -> ServerSocket:
    """Return the server's socket, unless it may apply other rules than its file has. Raises `PostgresError`."""
    # An idle backend reloads only at its next statement. A new one inherits the postmaster's time.
    if await session.fetch(_HAS_RELOADED_QUERY) == [(True,)]:
        await session.disconnect()
    rows = await session.fetch(_SOCKET_QUERY, (needs_tls,))
    try:
        return await run_in_thread(_find_socket, *rows[0]) if rows else ServerSocket()
    except OSError as error:
        raise PostgresError(f"could not examine the server's files: {error}") from error


def _find_socket(data_dir: str, socket_dir: str, hba_file: str, loaded_at_s: float) -> ServerSocket:
    pid_file = PidFile.read(Path(data_dir))
    if pid_file is None or Path(hba_file).stat().st_ctime > loaded_at_s:
        return ServerSocket()
    # PostgreSQL runs only as the owner of its data directory.
    return ServerSocket(directory=socket_dir, pid=pid_file.pid, uid=Path(data_dir).stat().st_uid)


async def read_client_trust(fetch: Fetch) -> ClientTrust:
    """Return the contents of ``ssl_ca_file``, ``ssl_crl_file`` and ``ssl_crl_dir``. Raises `PostgresError`."""
    (settings,) = await fetch(_TRUST_QUERY, ())
    try:
        return await run_in_thread(_find_client_trust, *settings)
    except (OSError, ConfigurationError) as error:
        return ClientTrust(error=f"could not read the server's CA or revocation lists: {error}")


def _find_client_trust(data_dir: str, ca_file: str, crl_file: str, crl_dir: str) -> ClientTrust:
    if not ca_file:
        return ClientTrust(error="the server's ssl_ca_file is not set")
    paths = [Path(data_dir, name) for name in (ca_file, crl_file) if name]
    if crl_dir:
        paths += sorted(path for path in Path(data_dir, crl_dir).iterdir() if _HASHED_CRL_NAME.fullmatch(path.name))
    versions = tuple((status.st_ino, status.st_size, status.st_ctime_ns) for status in map(Path.stat, paths))
    return _load_client_trust(tuple(paths), versions, bool(crl_file or crl_dir))


@lru_cache(maxsize=1)
def _load_client_trust(paths: tuple[Path, ...], versions: object, checks_revocation: bool) -> ClientTrust:
    pem = ""
    for path in paths:
        # A file may also hold a private key. OpenSSL takes no certificate from a directory's revocation list.
        blocks = list(_PUBLIC_PEM.finditer(path.read_text("ascii", "ignore")))
        if _HASHED_CRL_NAME.fullmatch(path.name):
            blocks = [block for block in blocks if block[1] == "X509 CRL"]
        if not blocks:
            raise ConfigurationError(f"{path} has no certificate or revocation list in PEM format")
        pem += "".join(f"{block[0]}\n" for block in blocks)
    digest = hashlib.sha256(f"{checks_revocation}{pem}".encode()).hexdigest()
    return ClientTrust(digest=digest, pem=pem, checks_revocation=checks_revocation)


async def is_mapped(fetch: Fetch, map_name: str, system_user: str, role: str, member_of: frozenset[str]) -> bool:
    """Return whether a map in ``pg_ident.conf`` lets ``system_user`` log in as ``role``.

    The file is parsed because its view omits quotes, and is missing from version 14. Raises `PostgresError`, or
    `ConfigurationError` if the server would not load the file.
    """
    ((file, has_keywords),) = await fetch(_IDENT_QUERY, ())
    records = await run_in_thread(_read_ident, Path(file), has_keywords)
    system_matches = await _match_all(fetch, system_user, [record[1] for record in records])
    role_matches = await _match_all(fetch, role, [record[2] for record in records] if has_keywords else [])
    for record in records:
        name, system_entry, role_entry = (token.replace('"', "") for token in record)
        groups = system_matches.get(system_entry)
        if name != map_name or not (groups if system_entry.startswith("/") else system_entry == system_user):
            continue
        if has_keywords and record[2].startswith("+"):
            is_match = role_entry[1:] in member_of
        elif role_entry in role_matches:
            is_match = role_matches[role_entry] is not None
        elif groups and "\\1" in role_entry:
            if groups[0] is None or not any(_CAPTURING_GROUP.findall(system_entry)):
                return False  # the server also ends its search here
            is_match = _to_byte_text(role_entry).replace("\\1", groups[0], 1) == _to_byte_text(role)
        else:
            is_match = role_entry == role or (has_keywords and record[2] == "all")
        if is_match:
            return True
    return False


def _read_ident(path: Path, allows_includes: bool) -> list[list[str]]:
    """Return the three tokens of each record, with their quotes."""
    try:
        text = path.read_text("utf-8", "replace")
    except OSError as error:
        raise ConfigurationError(f"could not read pg_ident.conf: {error}") from error
    if allows_includes:
        text = "\n".join(ConfigReader(path.parent, lambda included: True).expand_rules([text], path.parent))
    records = [fields[:3] for fields in split_records(text).values()]
    for fields in records:
        if [len(field) for field in fields] != [1, 1, 1] or any(f[0].startswith("@") or '""' in f[0] for f in fields):
            raise ConfigurationError("pg_ident.conf has a line that is invalid, names a file or has a doubled quote")
    return [[field[0] for field in fields] for fields in records]


async def _match_all(fetch: Fetch, name: str, tokens: Sequence[str]) -> dict[str, list[str | None] | None]:
    """Return the groups that each regular expression among ``tokens`` captures in ``name``, by unquoted token."""
    entries = [entry for token in tokens if (entry := token.replace('"', "")).startswith("/")]
    if not entries:
        return {}
    patterns = [_to_byte_text(entry[1:]) for entry in entries]
    try:
        rows = await fetch(_MATCH_QUERY, ([_to_byte_text(name)] * len(entries), patterns))
    except PostgresError as error:
        if isinstance(error.__cause__, InvalidRegularExpression):
            raise ConfigurationError("pg_ident.conf has an invalid regular expression") from error
        raise
    return {entry: groups for entry, (groups,) in zip(entries, rows, strict=True)}


def _to_byte_text(text: str) -> str:
    """Return one character for each byte, because the server matches names before it knows their encoding."""
    return text.encode().decode("latin-1")
