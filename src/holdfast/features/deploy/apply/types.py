"""A declaration, the catalog contents that it is compared with, and the resulting changes."""

from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Any, Final, Literal, get_args

from pydantic import AfterValidator, Field, model_validator

from holdfast.core.config.removed_settings import drop_removed_settings
from holdfast.core.config.settings import ClusterName, InitdbOptions, ZoneName
from holdfast.core.config.validation import DynamicSettings, PublicUrl
from holdfast.core.model.cluster_state import NodeName, NodeOperation

OWN_ROLE_PREFIX: Final = "holdfast_"
_MAX_NAME_BYTES: Final = 63


def _validate_name(name: str) -> str:
    # PostgreSQL would truncate a longer name, which could then be that of another object.
    if not 0 < len(name.encode()) <= _MAX_NAME_BYTES or "\0" in name:
        raise ValueError(f"should be a name of 1 to {_MAX_NAME_BYTES} bytes")
    return name


def _validate_role_name(name: str) -> str:
    if name in ("postgres", "public", "none") or name.startswith(("pg_", OWN_ROLE_PREFIX)):
        raise ValueError("the name is reserved for PostgreSQL or Holdfast: choose another")
    return name


Name = Annotated[str, AfterValidator(_validate_name)]
RoleName = Annotated[Name, AfterValidator(_validate_role_name)]
MountPoint = Annotated[str, Field(pattern=r"^(/[A-Za-z0-9_][A-Za-z0-9_.-]*)+$")]
HostKind = Literal["node", "witness", "proxy"]
RoleFlag = Literal["login", "inherit", "createdb", "createrole", "replication", "bypassrls"]
ROLE_FLAGS: Final[tuple[RoleFlag, ...]] = get_args(RoleFlag)


class DeclaredMembers(DynamicSettings):
    """The complete lists of members. In all parts of a declaration, None means that the value is not managed."""

    nodes: tuple[NodeName, ...] | None = Field(None, min_length=1)
    witnesses: tuple[NodeName, ...] | None = None


class DeclaredRole(DynamicSettings):
    """A role, with the attributes of ``CREATE ROLE``. ``member_of`` is a complete list."""

    login: bool | None = None
    inherit: bool | None = None
    createdb: bool | None = None
    createrole: bool | None = None
    replication: bool | None = None
    bypassrls: bool | None = None
    connection_limit: int | None = Field(None, ge=-1, lt=2**31)
    password_file: Path | None = None
    generate_password: bool = False
    """True to create a missing ``password_file`` with a random password, unless the role exists."""
    member_of: tuple[Name, ...] | None = None


class DeclaredExtension(DynamicSettings):
    """An extension, which a file gives by its name alone or with a schema."""

    name: Name
    schema_name: Name | None = Field(None, alias="schema")

    @model_validator(mode="before")
    @classmethod
    def _accept_name(cls, value: object) -> object:
        return {"name": value} if isinstance(value, str) else value


class DeclaredDatabase(DynamicSettings):
    """A database. ``locale`` is one of the operating system; it and ``encoding`` cannot change later."""

    owner: Name | None = None
    connection_limit: int | None = Field(None, ge=-1, lt=2**31)
    encoding: Name | None = None
    locale: Name | None = None
    extensions: tuple[DeclaredExtension, ...] = ()


class DeclaredHost(DynamicSettings):
    """One machine of the cluster."""

    address: str | None = None
    """An IP address or a DNS name; by default, the host's name."""
    zone: ZoneName = ""
    kind: HostKind = "node"
    roles: tuple[RoleName, ...] | None = Field(None, min_length=1)
    """The only database roles that a host of the kind proxy serves. They make it the sidecar of an application."""


class DeclaredBackup(DynamicSettings):
    """The backup repository. The files are on the operator's machine, and are copied to the nodes."""

    repository: str
    """A directory that all nodes share, or ``s3://BUCKET/PREFIX``."""
    s3_endpoint: PublicUrl | None = None
    s3_region: str | None = None
    s3_key_file: Path | None = None
    s3_ca_file: Path | None = None


class DeclaredCertificates(DynamicSettings):
    """The source of the certificates; by default, a private CA."""

    directory: Path | None = None
    """The certificates from another CA."""
    validity_days: Annotated[int, Field(gt=0, le=825)] | Annotated[float, Field(gt=0, le=825)] | None = None
    """The validity of those from the private CA. A change renews them all."""


class DeclaredHooks(DynamicSettings):
    """The actions that every node takes on its host."""

    snapshot: Literal["btrfs"] | None = None
    """The kind of volume snapshot that precedes the repair of a node."""
    firewall: bool = False
    """True to block PostgreSQL's port on a former primary with nftables."""

    @model_validator(mode="before")
    @classmethod
    def _ignore_removed_settings(cls, values: object) -> object:
        return drop_removed_settings("hooks", values)


class DeclaredSystem(DynamicSettings):
    """The prerequisites that the playbook provides on every node, also after its reinstallation."""

    packages: tuple[Annotated[str, Field(pattern=r"^[a-z0-9][a-z0-9+.-]+$")], ...] = ()
    """Debian packages, such as extensions. One like ``postgresql-18`` replaces Debian's default version."""
    locales: tuple[Annotated[str, Field(pattern=r"^[A-Za-z][A-Za-z0-9_.@-]*$")], ...] = ()
    """Locales of the C library, such as ``en_US.UTF-8``."""
    directories: tuple[MountPoint, ...] = ()
    """Directories of user postgres, such as the locations of tablespaces."""
    postgres_uid: int | None = Field(None, ge=1, lt=2**31)
    """The ID of user postgres; by default, that of the repository's owner once it has one."""


class DeclaredSetup(DynamicSettings):
    """The part of a file that ``holdfast init`` turns into the files of the hosts."""

    name: ClusterName | None = None
    """The cluster's name. Other clusters refuse the file."""
    hosts: dict[NodeName, DeclaredHost] | None = Field(None, min_length=1)
    """All hosts by name, which imply ``members``. The first node creates the cluster."""
    vip: str | None = None
    """An unused IPv4 address, which one of the proxies holds."""
    vip_hook: Path | None = None
    """A script that moves the address in a provider's network. It is copied to the hosts."""
    backup: DeclaredBackup | None = None
    certificates: DeclaredCertificates = DeclaredCertificates()
    hooks: DeclaredHooks = DeclaredHooks()
    system: DeclaredSystem = DeclaredSystem()
    initdb_options: InitdbOptions | None = None
    listen_all: bool | None = None
    """True to listen on all addresses, instead of the host's address and 127.0.0.1."""
    adopt: str | None = None
    """The data directory in which the nodes already run PostgreSQL."""
    superuser_password_file: Path | None = None
    standby_of: Path | None = None
    """The output directory of the cluster whose standby region this is."""


class Declaration(DeclaredSetup):
    """The contents of a file. A policy setting or a parameter whose value is None is reset."""

    members: DeclaredMembers | None = None
    policy: dict[str, Any] | None = None
    """Changes for `Policy.with_changes`."""
    parameters: dict[str, str | None] | None = None
    """Values in PostgreSQL's syntax, by lower-case name."""
    hba: tuple[str, ...] | None = None
    roles: dict[RoleName, DeclaredRole] = Field({})
    databases: dict[Name, DeclaredDatabase] = Field({})
    subscription_trigger: bool = False
    """True to install the trigger in the databases that need it, and in the declared ones. It is never dropped."""


@dataclass(frozen=True, slots=True)
class ExistingRole:
    """A role in the catalog. The defaults are those of a new role."""

    flags: tuple[RoleFlag, ...] = ("inherit",)
    is_superuser: bool = False
    connection_limit: int = -1
    member_of: tuple[str, ...] = ()
    secret: str = field(default="", repr=False)
    """``rolpassword``, if it was requested."""
    admin_of: tuple[str, ...] = ()
    """The roles for which it has a grant with neither ``INHERIT`` nor ``SET``, as their creator does."""


@dataclass(frozen=True, slots=True)
class ExistingDatabase:
    """A database in the catalog. ``locales`` are its ``LC_COLLATE`` and ``LC_CTYPE``, or else the provider."""

    owner: str
    connection_limit: int
    encoding: str
    locales: tuple[str, ...]
    allows_connections: bool = True


@dataclass(frozen=True, slots=True)
class SharedCatalog:
    """The roles and databases of the primary, by name."""

    roles: dict[str, ExistingRole]
    databases: dict[str, ExistingDatabase]
    encodings: dict[str, str] = field(default_factory=dict)
    """The canonical name of each requested encoding that a database can have."""
    locales: tuple[tuple[str, str], ...] = ()
    """The locales in ``pg_collation`` with their encodings. An empty encoding stands for any."""


@dataclass(frozen=True, slots=True)
class AvailableExtension:
    """The control file of an extension's default version. ``schema`` is set if the extension prescribes one."""

    version: str
    is_trusted: bool = False
    is_relocatable: bool = False
    schema: str | None = None
    requires: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class InstalledExtension:
    """A row of ``pg_extension``."""

    version: str
    schema: str


@dataclass(frozen=True, slots=True)
class ExtensionCatalog:
    """The facts of one database that decide whether and how an extension is created."""

    available: dict[str, AvailableExtension]
    installed: dict[str, InstalledExtension]
    schemas: tuple[str, ...]
    untrusted_schemas: tuple[str, ...] = ()
    """Those in which a role other than a superuser owns or can create objects."""
    untrusted_triggers: tuple[str, ...] = ()
    """Event triggers that would run the function of such a role in Holdfast's session."""


@dataclass(frozen=True, slots=True)
class ExtensionPlacement:
    """The schema of a new extension. If it ``is_staged``, its script runs in a private schema, and it is moved."""

    schema: str
    is_staged: bool


@dataclass(frozen=True, slots=True)
class RoleChange:
    """The differences of one role. ``secret`` is a SCRAM secret."""

    name: RoleName
    is_new: bool = False
    flags: dict[RoleFlag, bool] = field(default_factory=dict)
    connection_limit: int | None = None
    grants: tuple[str, ...] = ()
    revocations: tuple[str, ...] = ()
    secret: str | None = field(default=None, repr=False)


@dataclass(frozen=True, slots=True)
class DatabaseChange:
    """The differences of one database. ``extensions`` are names and schemas, in the order of their creation."""

    name: Name
    is_new: bool = False
    encoding: str | None = None
    locale: str | None = None
    owner: str | None = None
    connection_limit: int | None = None
    extensions: tuple[tuple[str, str], ...] = ()


@dataclass(frozen=True, slots=True)
class MemberChange:
    """The addition or the removal of a node or a witness."""

    operation: NodeOperation
    node: str
    is_witness: bool = False


@dataclass(frozen=True, slots=True)
class Difference:
    """A difference between the file and the cluster. ``key`` is a path in the file, such as ``roles.app.login``."""

    key: str
    description: str

    def __str__(self) -> str:
        return f"{self.key}: {self.description}"


@dataclass(slots=True)
class ApplyReport:
    """The result of a run. ``changes`` were made, or would be; ``kept`` are differences that remain."""

    changes: list[Difference] = field(default_factory=list)
    kept: list[Difference] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    ignored: list[str] = field(default_factory=list)
    """The keys that were neither compared nor applied, because they belong to ``holdfast init``."""
    restarted: list[str] = field(default_factory=list)
    pending_restart: dict[str, tuple[str, ...]] = field(default_factory=dict)
    """Parameters by node. A dry run includes those that it would change."""


@dataclass(frozen=True, slots=True)
class ParameterType:
    """``vartype`` and ``unit`` of ``pg_settings``, and whether a change needs a restart."""

    kind: str
    unit: str = ""
    needs_restart: bool = False
