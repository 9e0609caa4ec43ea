"""Comparison of the declared roles and databases with the primary's. Passwords never leave the command's process."""

import asyncio
import os
import secrets
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError
from holdfast.core.pgwire.scram import ITERATIONS, ScramSecret, derive_keys
from holdfast.features.deploy.apply import object_rules
from holdfast.features.deploy.apply.queries import ObjectManager
from holdfast.features.deploy.apply.types import DatabaseChange, Declaration, Difference, ExistingRole, RoleChange
from holdfast.postgres.config import read_secret
from holdfast.postgres.role_repair import password_matches
from holdfast.system.files import write_durably

_MAX_ITERATIONS: Final = 2_000_000
"""A role can store a secret whose verification would take many minutes. Such a secret is replaced."""


@dataclass(frozen=True, slots=True)
class ObjectPlan:
    """The roles and databases that differ, and the differences that remain."""

    roles: list[RoleChange]
    databases: list[DatabaseChange]
    kept: list[Difference]
    missing_triggers: list[str] = field(default_factory=list)
    """The databases that receive the subscription trigger."""

    @property
    def changes(self) -> list[Difference]:
        roles = [line for change in self.roles for line in object_rules.describe_role_change(change)]
        databases = [line for change in self.databases for line in object_rules.describe_database_change(change)]
        triggers = [Difference("subscription_trigger", f"install in database {n!r}") for n in self.missing_triggers]
        return roles + databases + triggers


def read_passwords(declaration: Declaration) -> dict[str, str]:
    """Return the first line of each password file that is not to be generated, by role. Raises `ConfigurationError`."""
    return {
        name: read_secret(role.password_file, f"roles.{name}.password_file")
        for name, role in declaration.roles.items()
        if role.password_file is not None and (not role.generate_password or os.path.lexists(role.password_file))
    }


def generate_passwords(declaration: Declaration, known: Mapping[str, str]) -> dict[str, str]:
    """Create the password files that `read_passwords` has skipped, and return their passwords by role.

    Call this after `plan_objects` has found that the roles are new, and before they are created, so that an
    interruption leaves no role with an unknown password. Raises `HoldfastError`.
    """
    generated = {}
    for name, role in declaration.roles.items():
        if (path := role.password_file) is None or name in known:
            continue
        try:
            if not os.path.lexists(path):
                write_durably(path, f"{secrets.token_hex(24)}\n", None)
        except OSError as error:
            raise HostEnvironmentError(f"could not write {path}: {error.strerror}") from error
        generated[name] = read_secret(path, f"roles.{name}.password_file")
    return generated


def _check_missing_passwords(
    declaration: Declaration, known: Mapping[str, str], roles: Mapping[str, ExistingRole]
) -> None:
    for name, role in declaration.roles.items():
        if (path := role.password_file) is None or name in known:
            continue
        if name in roles:
            raise ConfigurationError(
                f"roles.{name}.password_file: {path} is missing, and no password is generated for an existing role: "
                "correct the path, or write the password to that file"
            )
        if not os.access(path.parent, os.W_OK):
            raise ConfigurationError(f"roles.{name}.password_file: cannot create {path}: choose a writable directory")


async def plan_objects(manager: ObjectManager, declaration: Declaration, passwords: Mapping[str, str]) -> ObjectPlan:
    """Return the differences, and change nothing. Raises `ConfigurationError` and the errors of ``manager``."""
    encodings = [database.encoding for database in declaration.databases.values() if database.encoding is not None]
    catalog = await manager.read_catalog(list(passwords), encodings)
    _check_missing_passwords(declaration, passwords, catalog.roles)
    new_secrets = await asyncio.to_thread(_derive_changed_secrets, passwords, catalog.roles)
    plan = ObjectPlan(object_rules.plan_roles(declaration.roles, catalog.roles, new_secrets), [], [])
    for name, role in declaration.roles.items():
        plan.kept.extend(object_rules.find_kept_privileges(name, role, catalog.roles.get(name, ExistingRole())))
    plan.kept.extend(object_rules.find_kept_members(declaration.roles, catalog.roles))
    for name, database in declaration.databases.items():
        change = object_rules.plan_database(name, database, catalog, declaration.roles)
        if database.extensions:
            found = await manager.read_extensions(object_rules.TEMPLATE if change.is_new else name)
            if change.locale is not None:  # a copy of template0, which accepts no connections
                found = replace(found, installed={n: e for n, e in found.installed.items() if n == "plpgsql"})
            change = replace(change, extensions=object_rules.plan_extensions(name, database.extensions, found))
            plan.kept.extend(object_rules.find_kept_versions(name, database.extensions, found))
        if change != DatabaseChange(name):
            plan.databases.append(change)
    if declaration.subscription_trigger:
        existing = [name for name in declaration.databases if name in catalog.databases]
        accessible = [name for name in existing if catalog.databases[name].allows_connections]
        plan.missing_triggers.extend(await manager.list_missing_triggers(accessible))
        plan.missing_triggers.extend(change.name for change in plan.databases if change.is_new)
    return plan


def _derive_changed_secrets(passwords: Mapping[str, str], roles: Mapping[str, ExistingRole]) -> dict[str, str]:
    return {
        name: derive_keys(password, secrets.token_bytes(16), ITERATIONS).to_secret().to_stored()
        for name, password in passwords.items()
        if name not in roles or not _is_secret_of(roles[name].secret, password)
    }


def _is_secret_of(stored: str, password: str) -> bool:
    try:
        return ScramSecret.parse(stored).iterations <= _MAX_ITERATIONS and password_matches(stored, password)
    except ValueError:
        return False
