"""Rules of an import: what is carried, under which name, and with which statements (pure)."""

import hashlib
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final

from holdfast.core.model.formatting import format_bytes
from holdfast.core.model.quoting import quote_identifier, quote_literal
from holdfast.features.upgrade.importing.types import DatabaseProgress, Setting, SharedObjects

RESERVED_NAME: Final = "postgres"
"""The name of the cluster's superuser and of its own database, and often that of a provider's master user."""
PROVIDER_DATABASES: Final = frozenset(
    {"rdsadmin", "cloudsqladmin", "alloydbadmin", "azure_maintenance", "azure_sys", "_aiven", "_dodb"}
)
_PROVIDER_LOGINS: Final = re.compile(
    r"rds(admin|repladmin|topmgr)|(cloudsql|alloydb)(admin|agent|importexport|replica)|azuresu|azure_superuser"
)
_CARRIED_PREDEFINED_ROLES: Final = re.compile(
    r"pg_(monitor|read_all_(data|settings|stats)|write_all_data|stat_scan_tables|signal_(backend|autovacuum_worker)"
    r"|checkpoint|maintain|use_reserved_connections|create_subscription)"
)
_CONFINED_CREATEROLE_MAJOR: Final = 16
"""In earlier versions, a role with CREATEROLE can grant itself ``pg_execute_server_program``."""
_HARMLESS_SUPERUSER_SETTINGS: Final = re.compile(r"(log|track)_\w+|deadlock_timeout|temp_file_limit|role")
_OMITTED_SETTINGS: Final = re.compile(r".*tablespaces?|.*_libraries|(plperl|pltcl|holdfast_upgrade)\..*")
_LIST_ELEMENT: Final = re.compile(r'"((?:[^"]|"")*)"|([^,\s]+)')
_OMITTED_ENTRY: Final = re.compile(r"\d+; \d+ \d+ (((COMMENT|SECURITY LABEL) - )?EVENT TRIGGER|USER MAPPING) ")
_ENTRY_HEADING: Final = re.compile(r"^-- Name: (.*); Type: (.*); Schema: (.*); Owner: .*\n", re.MULTILINE)


def map_name(name: str) -> str:
    """Return the name that a role or a database of the source has in the cluster."""
    return f"imported_{name}" if name == RESERVED_NAME else name


def quote_mapped(name: str) -> str:
    return quote_identifier(map_name(name))


def select_carried(shared: SharedObjects, major: int, contexts: Mapping[str, str]) -> tuple[SharedObjects, list[str]]:
    """Remove whatever would give a superuser's powers in the cluster, and return a notice for each omission.

    ``major`` is the cluster's version, and ``contexts`` has the context of its parameters by lower-case name.
    """
    omitted = []
    carried = SharedObjects([], [], [], shared.databases)
    for role in shared.roles:
        withheld = {
            "SUPERUSER": True,
            "CREATEROLE": major < _CONFINED_CREATEROLE_MAJOR,
            "LOGIN": _PROVIDER_LOGINS.fullmatch(role.name) is not None,
        }
        lost = [name for name, is_withheld in withheld.items() if is_withheld and role.attributes.get(name)]
        omitted += [f"attribute {name} of role {role.name}" for name in lost]
        carried.roles.append(replace(role, attributes=role.attributes | dict.fromkeys(lost, False)))
    for membership in shared.memberships:
        is_harmless = not membership.role.startswith("pg_") or _CARRIED_PREDEFINED_ROLES.fullmatch(membership.role)
        if is_harmless and not membership.member.startswith("pg_"):
            carried.memberships.append(membership)
        else:
            omitted.append(f"the membership of {membership.member} in {membership.role}")
    databases = {None, *(database.name for database in shared.databases)}
    for setting in shared.settings:
        if setting.database not in databases:
            continue
        if _is_carried(setting, contexts):
            carried.settings.append(setting)
        else:
            scope = f"{setting.role or 'all roles'} in {setting.database or 'all databases'}"
            omitted.append(f"setting {setting.name} of {scope}")
    return carried, [f"{name} is not carried" for name in omitted]


def _is_carried(setting: Setting, contexts: Mapping[str, str]) -> bool:
    name = setting.name.lower()
    if (setting.role or setting.database) is None or _OMITTED_SETTINGS.fullmatch(name):
        return False
    if name not in contexts and "." in name:
        return True
    return contexts.get(name) == "user" or _HARMLESS_SUPERUSER_SETTINGS.fullmatch(name) is not None


def build_role_statements(shared: SharedObjects) -> Iterator[str]:
    """Yield the statements that give existing roles their memberships, and all attributes except LOGIN."""
    for role in shared.roles:
        attributes = role.attributes | {"LOGIN": False}
        keywords = " ".join(name if is_set else f"NO{name}" for name, is_set in attributes.items())
        expiry = "" if role.valid_until is None else f"VALID UNTIL {quote_literal(role.valid_until)}"
        yield f"ALTER ROLE {quote_mapped(role.name)} {keywords} CONNECTION LIMIT {role.connection_limit:d} {expiry}"
        yield f"COMMENT ON ROLE {quote_mapped(role.name)} IS {quote_literal(role.comment)}"
    for membership in shared.memberships:
        options = "WITH ADMIN OPTION" if membership.is_admin else ""
        if membership.inherits is not None:
            options = f"WITH ADMIN {membership.is_admin}, INHERIT {membership.inherits}, SET {membership.can_set}"
        yield f"GRANT {quote_mapped(membership.role)} TO {quote_mapped(membership.member)} {options}"


def build_opening_statements(shared: SharedObjects) -> Iterator[str]:
    """Yield the statements that admit the clients. The settings wait for them, as they would affect a subscription."""
    for database in shared.databases:
        name = f"DATABASE {quote_mapped(database.name)}"
        yield from build_ownership(name, database.owner, database.comment, database.grants)
        yield f"ALTER {name} CONNECTION LIMIT {database.connection_limit:d} IS_TEMPLATE {database.is_template}"
        yield f"ALTER {name} RESET ALL"
    for setting in shared.settings:
        role = "ALL" if setting.role is None else quote_mapped(setting.role)
        scope = "" if setting.database is None else f"IN DATABASE {quote_mapped(setting.database)}"
        yield f"ALTER ROLE {role} {scope} SET {quote_identifier(setting.name)} = {_quote_value(setting)}"
    yield from (f"ALTER ROLE {quote_mapped(role.name)} LOGIN" for role in shared.roles if role.attributes["LOGIN"])


def _quote_value(setting: Setting) -> str:
    if setting.name == "search_path":  # one constant would name one schema
        names = (bare.lower() or quoted.replace('""', '"') for quoted, bare in _LIST_ELEMENT.findall(setting.value))
        return ", ".join(map(quote_literal, names)) or "''"
    return quote_literal(map_name(setting.value) if setting.name == "role" else setting.value)


def build_ownership(
    name: str, owner: str, comment: str | None, grants: Iterable[tuple[str | None, str, bool]] | None
) -> Iterator[str]:
    """Yield the statements for a database or a large object. Without ``grants``, it keeps the default privileges."""
    yield f"ALTER {name} OWNER TO {quote_mapped(owner)}"
    yield f"COMMENT ON {name} IS {quote_literal(comment)}"
    if grants is None:
        return
    yield f"REVOKE ALL ON {name} FROM PUBLIC, {quote_mapped(owner)}"
    for grantee, privilege, is_grantable in grants:
        role = "PUBLIC" if grantee is None else quote_mapped(grantee)
        yield f"GRANT {privilege} ON {name} TO {role} {'WITH GRANT OPTION' if is_grantable else ''}"


def select_entries(listing: str) -> str:
    """Return the output of ``pg_restore --list`` without the entries that are not carried."""
    return "\n".join(line for line in listing.split("\n") if not _OMITTED_ENTRY.match(line))


def remove_psql_commands(script: str) -> str:
    """Remove the two commands with a random key in which pg_restore encloses a script."""
    header = script.partition("\nSET ")[0]
    if (key := re.search(r"^\\restrict (\w+)$", header, re.MULTILINE)) is None:
        return script
    return re.sub(rf"(?m)^\\(un)?restrict {key[1]}$", "", script)


def hash_definitions(script: str) -> dict[str, str]:
    """Return a hash of each object in a script of pg_restore, by description."""
    headings = list(_ENTRY_HEADING.finditer(script))
    hashes: dict[str, str] = {}
    for heading, following in zip(headings, [*headings[1:], None], strict=False):
        name, kind, schema = heading.groups()
        description = f"{kind} {name}" if schema == "-" else f"{kind} {name} in schema {schema}"
        end = script.rindex("-- PostgreSQL database dump complete") if following is None else following.start()
        text = hashes.get(description, "") + script[heading.start() : end]
        hashes[description] = hashlib.sha256(text.encode()).hexdigest()[:16]
    return hashes


def list_differences(first: Mapping[str, object], second: Mapping[str, object]) -> list[str]:
    return sorted(name for name in {*first, *second} if first.get(name) != second.get(name))


def is_working(before: Sequence[DatabaseProgress], after: Sequence[DatabaseProgress]) -> bool:
    """Return whether two samples show a replication that works, however slowly.

    A worker that fails is replaced at once, so one that both samples have has not failed in between.
    """
    if {database.apply_pid for database in after} - {database.apply_pid for database in before if database.apply_pid}:
        return False
    missing_before, missing = (sum(d.tables - d.copied_tables for d in sample) for sample in (before, after))
    workers_before, workers = ({pid for d in sample for pid in d.copy_pids} for sample in (before, after))
    return missing == 0 or missing < missing_before or bool(workers & workers_before)


def describe_progress(database: DatabaseProgress) -> str:
    if database.is_slot_lost:
        return f"database {database.name}: the source has lost the slot"
    parts = [f"{database.copied_tables} of {database.tables} tables copied"]
    if database.copying_bytes:
        parts.append(f"{format_bytes(database.copying_bytes)} of the next")
    parts.append(f"{format_bytes(database.lag_bytes)} behind")
    parts.append(f"{format_bytes(database.retained_bytes)} of WAL retained")
    if database.apply_pid is None:
        parts.append("the subscription is not running")
    return f"database {database.name}: {', '.join(parts)}"
