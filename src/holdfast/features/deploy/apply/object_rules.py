"""The differences in roles, databases and extensions. Functions raise `ConfigurationError`, which names the key."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from graphlib import CycleError, TopologicalSorter
from typing import Final

from holdfast.core.model.errors import ConfigurationError
from holdfast.features.deploy.apply.types import (
    OWN_ROLE_PREFIX,
    ROLE_FLAGS,
    DatabaseChange,
    DeclaredDatabase,
    DeclaredExtension,
    DeclaredRole,
    Difference,
    ExistingDatabase,
    ExistingRole,
    ExtensionCatalog,
    ExtensionPlacement,
    InstalledExtension,
    RoleChange,
    SharedCatalog,
)

TEMPLATE: Final = "template1"
_INVALID_DATABASE: Final = -2
"""The connection limit that marks a database whose DROP was interrupted."""


def check_memberships(member_of: Mapping[str, Sequence[str]]) -> None:
    """Refuse circular memberships."""
    try:
        TopologicalSorter(member_of).prepare()
    except CycleError as error:
        cycle = error.args[1]
        raise ConfigurationError(
            f"roles.{cycle[0]}.member_of: the memberships are circular ({', '.join(cycle)}): remove one"
        ) from None


def plan_roles(
    declared: Mapping[str, DeclaredRole], existing: Mapping[str, ExistingRole], secrets: Mapping[str, str]
) -> list[RoleChange]:
    """Return the roles that differ. ``secrets`` has a new secret for each role whose password does not match."""
    memberships = {name: role.member_of + role.admin_of for name, role in existing.items()}
    changes = []
    for name, role in declared.items():
        current = existing.get(name, ExistingRole())
        if current.is_superuser:
            raise ConfigurationError(f"roles.{name}: superusers are not managed: remove the entry")
        groups = current.member_of if role.member_of is None else role.member_of
        memberships[name] = groups + current.admin_of
        grants = tuple(group for group in groups if group not in current.member_of)
        for group in grants:
            _require_role(f"roles.{name}.member_of", group, {*declared, *existing})
        change = RoleChange(
            name,
            is_new=name not in existing,
            flags={f: value for f in ROLE_FLAGS if (value := getattr(role, f)) not in (None, f in current.flags)},
            connection_limit=None if role.connection_limit == current.connection_limit else role.connection_limit,
            grants=grants,
            revocations=tuple(group for group in current.member_of if group not in groups),
            secret=secrets.get(name),
        )
        if change != RoleChange(name):
            changes.append(change)
    check_memberships(memberships)
    reserved = {name for name, role in existing.items() if role.is_superuser or name.startswith(OWN_ROLE_PREFIX)}
    for change in changes:
        for group in change.grants:
            for name in sorted(reserved & _find_reachable_roles(group, memberships)):
                raise ConfigurationError(
                    f'roles.{change.name}.member_of: "{group}" gives access to role "{name}", which is a superuser or '
                    "reserved for Holdfast: remove it"
                )
    return changes


def _find_reachable_roles(role: str, member_of: Mapping[str, Sequence[str]]) -> set[str]:
    """Return a role and those of which it is a direct or indirect member."""
    found: set[str] = set()
    pending = {role}
    while pending:
        found |= pending
        pending = {group for name in pending for group in member_of.get(name, ())} - found
    return found


def _require_role(key: str, role: str, known: Collection[str]) -> None:
    if role not in known:
        raise ConfigurationError(f'{key}: role "{role}" does not exist: declare it under roles')


def describe_role_change(change: RoleChange) -> Iterator[Difference]:
    key = f"roles.{change.name}"
    if change.is_new:
        yield Difference(key, "create")
    for flag, value in change.flags.items():
        yield Difference(f"{key}.{flag}", f"set to {str(value).lower()}")
    if change.connection_limit is not None:
        yield Difference(f"{key}.connection_limit", f"set to {change.connection_limit}")
    if change.secret is not None:
        yield Difference(f"{key}.password_file", "set the password")
    yield from (Difference(f"{key}.member_of", f"revoke {group}") for group in change.revocations)
    yield from (Difference(f"{key}.member_of", f"grant {group}") for group in change.grants)


def find_kept_privileges(name: str, declared: DeclaredRole, current: ExistingRole) -> Iterator[Difference]:
    """Yield the privileges that a role keeps because the file omits their keys."""
    for flag in current.flags:
        if flag != "inherit" and getattr(declared, flag) is None:
            yield Difference(f"roles.{name}.{flag}", "true is not in the file")
    if declared.member_of is None:
        yield from (Difference(f"roles.{name}.member_of", f"{g} is not in the file") for g in current.member_of)


def find_kept_members(
    declared: Mapping[str, DeclaredRole], existing: Mapping[str, ExistingRole]
) -> Iterator[Difference]:
    """Yield the other roles that get the privileges of a declared one, for example because they created it first."""
    for name, role in sorted(existing.items()):
        if role.is_superuser:
            continue
        groups = role.admin_of if name in declared else role.member_of + role.admin_of
        for group in sorted(declared.keys() & groups):
            yield Difference(f"roles.{group}", f"its grant to {name!r} is not in the file")


def plan_database(
    name: str, declared: DeclaredDatabase, catalog: SharedCatalog, declared_roles: Collection[str]
) -> DatabaseChange:
    """Return the differences of a database, except for its extensions."""
    key = f"databases.{name}"
    if declared.owner is not None:
        _require_role(f"{key}.owner", declared.owner, {*declared_roles, *catalog.roles})
    if declared.encoding is not None and declared.encoding not in catalog.encodings:
        raise ConfigurationError(f'{key}.encoding: "{declared.encoding}" is not a server encoding, such as UTF8')
    encoding = catalog.encodings.get(declared.encoding or "")
    current = catalog.databases.get(name)
    if current is None:
        change = DatabaseChange(name, is_new=True, owner=declared.owner, connection_limit=declared.connection_limit)
        template = catalog.databases[TEMPLATE]
        if _find_fixed_difference(template, encoding, declared.locale) is None:
            return change
        encoding = encoding or template.encoding
        suitable = {_normalize_locale(locale) for locale, needed in catalog.locales if needed in ("", encoding)}
        if declared.locale is None or _normalize_locale(declared.locale) not in suitable:
            raise ConfigurationError(
                f"{key}.locale: should be C, or a locale that pg_collation lists for encoding {encoding}"
            )
        return replace(change, encoding=encoding, locale=declared.locale)
    if current.connection_limit == _INVALID_DATABASE:
        raise ConfigurationError(f"{key}: the database is invalid, because DROP DATABASE was interrupted: repeat that")
    if declared.extensions and not current.allows_connections:
        raise ConfigurationError(f"{key}.extensions: the database accepts no connections: set ALLOW_CONNECTIONS")
    if (difference := _find_fixed_difference(current, encoding, declared.locale)) is not None:
        raise ConfigurationError(
            f"{key}.{difference.key}: the database has {difference.description}, which cannot be changed: correct the "
            "file, or copy the data into a new database"
        )
    return DatabaseChange(
        name,
        owner=None if declared.owner == current.owner else declared.owner,
        connection_limit=None if declared.connection_limit == current.connection_limit else declared.connection_limit,
    )


def _find_fixed_difference(database: ExistingDatabase, encoding: str | None, locale: str | None) -> Difference | None:
    if encoding not in (None, database.encoding):
        return Difference("encoding", database.encoding)
    if locale is not None and {_normalize_locale(locale)} != set(map(_normalize_locale, database.locales)):
        return Difference("locale", " and ".join(dict.fromkeys(database.locales)))
    return None


def _normalize_locale(locale: str) -> str:
    """Return the same name for ``en_US.UTF-8`` and ``en_US.utf8``, as the C library does."""
    language, dot, codeset = locale.partition(".")
    return "C" if locale == "POSIX" else language + dot + codeset.lower().replace("-", "")


def plan_extensions(
    database: str, declared: Sequence[DeclaredExtension], catalog: ExtensionCatalog
) -> tuple[tuple[str, str], ...]:
    """Return the name and the schema of each missing extension, after those that it requires."""
    missing = {}
    for extension in declared:
        installed = catalog.installed.get(extension.name)
        if installed is None:
            missing[extension.name] = extension.schema_name
        elif extension.schema_name not in (None, installed.schema):
            raise ConfigurationError(
                f'databases.{database}.extensions: "{extension.name}" is in schema "{installed.schema}": correct the '
                "file, or move it with ALTER EXTENSION"
            )
    planned = []
    while missing:
        blocked = {name for name, control in catalog.available.items() if missing.keys() & control.requires}
        name = min(missing, key=blocked.__contains__)
        schema = place_extension(database, name, missing.pop(name), catalog).schema
        catalog = replace(catalog, installed=catalog.installed | {name: InstalledExtension("", schema)})
        planned.append((name, schema))
    return tuple(planned)


def place_extension(database: str, name: str, schema: str | None, catalog: ExtensionCatalog) -> ExtensionPlacement:
    """Decide how a superuser can run an extension's script without running the code of another role.

    The script's search path consists of its schema and those of the extensions that it requires (PostgreSQL manual,
    "Security Considerations for Extension Scripts"). The database's owner could run a trusted script anyway.
    """
    subject = f'databases.{database}.extensions: "{name}"'
    control = catalog.available.get(name)
    if control is None:
        raise ConfigurationError(f"{subject} is not available on the primary: install it on every node")
    schema = schema or control.schema or "public"
    if control.schema not in (None, schema):
        raise ConfigurationError(f'{subject} must be in schema "{control.schema}": omit the schema')
    if schema.startswith("pg_") and schema != "pg_catalog":
        raise ConfigurationError(f'{subject} cannot be in the reserved schema "{schema}": choose another')
    for required in control.requires:
        if required not in catalog.installed:
            raise ConfigurationError(f'{subject} requires "{required}": add that to the list')
    for trigger in catalog.untrusted_triggers:
        raise ConfigurationError(
            f'{subject} cannot be created safely: event trigger "{trigger}" would run another role\'s function as a '
            "superuser. Disable the trigger, or change the function's owner"
        )
    if control.is_trusted:
        return ExtensionPlacement(schema, is_staged=False)
    searched = {required: catalog.installed[required].schema for required in control.requires}
    if not control.is_relocatable:
        searched[name] = schema
    for extension, path in searched.items():
        if path in catalog.untrusted_schemas:
            raise ConfigurationError(
                f'{subject} cannot be created safely: its script runs as a superuser and searches schema "{path}", '
                f'in which other roles own or can create objects. Declare a new schema for "{extension}", or review '
                "those objects and run CREATE EXTENSION yourself"
            )
    return ExtensionPlacement(schema, is_staged=schema in catalog.untrusted_schemas)


def find_kept_versions(
    database: str, declared: Sequence[DeclaredExtension], catalog: ExtensionCatalog
) -> Iterator[Difference]:
    """Yield the extensions that are not at their default version. An update script may drop objects."""
    for extension in declared:
        installed = catalog.installed.get(extension.name)
        control = catalog.available.get(extension.name)
        if installed is not None and control is not None and installed.version != control.version:
            description = f"{extension.name} {installed.version} is not updated to {control.version}"
            yield Difference(f"databases.{database}.extensions", description)


def describe_database_change(change: DatabaseChange) -> Iterator[Difference]:
    key = f"databases.{change.name}"
    if change.is_new:
        yield Difference(key, "create")
    for attribute in ("encoding", "locale", "owner", "connection_limit"):
        if (value := getattr(change, attribute)) is not None:
            yield Difference(f"{key}.{attribute}", f"set to {value}")
    for name, schema in change.extensions:
        yield Difference(f"{key}.extensions", f"create {name} in schema {schema}")
