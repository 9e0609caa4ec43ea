"""Facts about a running server, the DCS records of an unfinished adoption, and plans."""

import hashlib
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from holdfast.core.model.cluster_config import ClusterConfig
from holdfast.core.model.cluster_state import Member
from holdfast.core.model.inventory import DatabaseInventory
from holdfast.core.model.json_record import JsonRecord, StrictRecord
from holdfast.core.model.lsn import TimelineHistory, WalPosition
from holdfast.core.model.role_lookup import HbaRule
from holdfast.core.model.secret import Secret
from holdfast.core.model.server_view import Upstream

ADOPTION_DCS_KEY: Final = "adoption"
ADOPTION_SLOTS_DCS_KEY: Final = "adoption/slots/"
"""Each standby's former replication slot. Both keys exist only until the adoption is complete."""


@dataclass(frozen=True, slots=True)
class Parameter:
    """A row of ``pg_settings``. ``value`` has a unit, like the output of SHOW."""

    value: str
    needs_restart: bool


@dataclass(frozen=True, slots=True)
class Slot:
    """A row of ``pg_replication_slots``."""

    name: str
    is_physical: bool
    is_active: bool


@dataclass(frozen=True, slots=True)
class WalSenderInfo:
    """A row of ``pg_stat_replication``. ``address`` is None for a Unix socket."""

    application_name: str
    address: str | None
    is_streaming: bool
    lag_bytes: int | None


@dataclass(frozen=True, slots=True)
class LoginRole:
    """A role with the LOGIN attribute. ``member_of`` includes the role itself."""

    name: str
    member_of: frozenset[str]
    has_password: bool
    is_privileged: bool
    """True if it is a superuser, or can obtain the privileges of one."""


@dataclass(frozen=True, slots=True)
class ServerFacts:
    """The state of a running server. Parameter names are in lower case."""

    is_standby: bool
    is_streaming: bool
    system_identifier: str
    position: WalPosition
    history: TimelineHistory
    newest_timeline: int
    """The highest timeline that has a history file."""
    parameters: Mapping[str, Parameter]
    file_settings: Mapping[str, str]
    """Settings of the main configuration file and its includes, except ``holdfast.conf``."""
    auto_settings: Mapping[str, str]
    command_line: Mapping[str, str]
    file_errors: tuple[str, ...]
    slots: tuple[Slot, ...]
    senders: tuple[WalSenderInfo, ...]
    applications: frozenset[str]
    """The ``application_name`` of every session."""
    superuser_secret: Secret | None
    login_roles: tuple[LoginRole, ...]
    hba_rules: tuple[HbaRule, ...]
    """The rules for TCP connections."""
    unencrypted_count: int
    """The number of TCP connections without TLS."""
    upstream: tuple[str, int] | None
    """The host and port from which a standby streams."""
    objects: DatabaseInventory
    """The inventory of database ``postgres``, in which Holdfast creates its tables."""
    unlogged_databases: tuple[str, ...]
    schema_comment: str | None
    """The comment on schema ``holdfast``: None if there is no such schema, and empty if it has no comment."""
    patroni: Mapping[str, Any] | None
    """Patroni's copy of its dynamic configuration, if the data directory has one."""

    @property
    def configured(self) -> dict[str, str]:
        """The explicit settings, with PostgreSQL's order of precedence."""
        return {**self.file_settings, **self.auto_settings, **self.command_line}

    def get_value(self, name: str) -> str:
        return self.parameters[name].value


@dataclass(frozen=True, slots=True)
class AdoptionRecord(StrictRecord):
    """The primary of an unfinished adoption, against which each standby is checked."""

    cluster_id: str
    system_identifier: str
    timeline: int
    history: TimelineHistory
    primary: Upstream
    nodes: tuple[str, ...]
    config: ClusterConfig
    """The first version of the cluster-wide configuration, with the primary's values."""

    @property
    def marker(self) -> str:
        """The comment that the primary puts on schema ``holdfast``. Only its own standbys can replay it."""
        return f"Holdfast cluster {self.cluster_id}"

    def get_member(self, node: str) -> Member:
        """Return a node's first incarnation. It is derived, so that the primary can list it before it connects."""
        return Member(node, hashlib.sha256(f"{self.cluster_id}/{node}".encode()).hexdigest()[:8])


@dataclass(frozen=True, slots=True)
class FormerSlot(JsonRecord):
    """The replication slot through which a standby streamed before its adoption, and the server that has it."""

    name: str
    host: str
    port: int


@dataclass(frozen=True, slots=True)
class PlanStep:
    """A change, and the function that makes it. The function must be safe to repeat."""

    description: str
    apply: Callable[[], Awaitable[object]]


@dataclass(slots=True)
class Plan:
    """The changes to one node. None may be made if there are ``refusals``."""

    node: str
    role: str
    steps: list[PlanStep] = field(default_factory=list)
    overrides: list[str] = field(default_factory=list)
    """Settings and rules whose effect changes."""
    notes: list[str] = field(default_factory=list)
    refusals: list[str] = field(default_factory=list)
    next_step: str = ""

    def add(self, description: str, apply: Callable[[], Awaitable[object]]) -> None:
        self.steps.append(PlanStep(description, apply))
