"""Data types of an import (pure). Roles and databases have their names in the source."""

from dataclasses import dataclass, field
from typing import Literal

from holdfast.core.model.json_record import StrictRecord
from holdfast.features.upgrade.types import Refusal


@dataclass(frozen=True, slots=True)
class Role:
    """A role of the source."""

    name: str
    attributes: dict[str, bool]
    """By the keyword of CREATE ROLE."""
    connection_limit: int = -1
    valid_until: str | None = None
    comment: str | None = None


@dataclass(frozen=True, slots=True)
class Membership:
    """All grants of one role to another. The last two fields are None before PostgreSQL 16."""

    role: str
    member: str
    is_admin: bool = False
    inherits: bool | None = None
    can_set: bool | None = None


@dataclass(frozen=True, slots=True)
class Setting:
    """A row of ``pg_db_role_setting``, in which None stands for all."""

    role: str | None
    database: str | None
    name: str
    value: str = field(repr=False)


@dataclass(frozen=True, slots=True)
class Database:
    """A database of the source."""

    name: str
    oid: int
    owner: str
    creation_options: str
    """The clauses of CREATE DATABASE for its encoding and locale."""
    connection_limit: int
    is_template: bool
    comment: str | None
    grants: list[tuple[str | None, str, bool]]
    """The grantee or None for PUBLIC, the privilege, and the grant option."""


@dataclass(frozen=True, slots=True)
class SharedObjects:
    """The source's objects that belong to no database."""

    roles: list[Role]
    memberships: list[Membership]
    settings: list[Setting]
    databases: list[Database]


@dataclass(frozen=True, slots=True)
class ImportLogin:
    """The address and password of a source, and the proof that the cluster's superuser trusts it."""

    uri: str
    password: str = field(repr=False)
    superuser_password: str = field(repr=False)


@dataclass(slots=True)
class ImportState(StrictRecord):
    """The state of an import. It has the source's password, so it is stored in the cluster and not in etcd."""

    conninfo: str = field(repr=False)
    prefix: str
    """The name of the publications, with which those of the slots begin."""
    excluded: list[str]
    system_identifier: str = ""
    databases: dict[str, int] = field(default_factory=dict)
    """The OID of each imported database."""
    control_database: str = ""
    """A database that is not imported, because a session cannot close its own."""
    roles: list[str] = field(default_factory=list)
    """The roles that the import has created."""
    phase: Literal["following", "closing", "committed"] = "following"
    """From ``closing`` on, the source's databases may refuse connections. They are not opened once ``committed``."""
    opening_statements: list[str] = field(default_factory=list, repr=False)
    """The statements that still have to admit the clients after the commit."""

    def get_slot(self, database: str) -> str:
        return f"{self.prefix}_{self.databases[database]:d}"


@dataclass(slots=True)
class ImportCheck:
    """The result of the preflight, or of the checks before a cutover."""

    databases: list[str] = field(default_factory=list)
    size_bytes: int = 0
    refusals: list[Refusal] = field(default_factory=list)
    notices: list[str] = field(default_factory=list)


@dataclass(frozen=True, slots=True)
class DatabaseProgress:
    """The replication of one database."""

    name: str
    tables: int
    copied_tables: int
    copying_bytes: int
    """The amount that has arrived of the tables that are being copied."""
    applied_lsn: int
    """A position in the source's WAL before which all commits have been applied, or 0."""
    apply_pid: int | None
    copy_pids: list[int]
    is_slot_lost: bool
    lag_bytes: int
    retained_bytes: int
    """The WAL that the source keeps for this database."""
