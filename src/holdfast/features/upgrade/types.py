"""Data types of a major upgrade (pure)."""

from dataclasses import dataclass, field
from typing import Literal

from holdfast.core.model.json_record import StrictRecord


@dataclass(frozen=True, slots=True)
class UpgradePlan(StrictRecord):
    """The facts of an upgrade that never change. They are stored with the procedure, in the source's DCS."""

    upgrade_id: str
    """Eight random hexadecimal digits."""
    source_major: int
    target_major: int
    databases: tuple[str, ...]
    """The databases that are replicated: all except templates without tables."""
    target_config: str
    """The file or the local cluster's directory with which `start` reached the target."""
    omitted_parameters: tuple[str, ...] = ()
    """The source's parameters that the new version lacks."""


@dataclass(frozen=True, slots=True)
class Refusal:
    """A reason for which the preflight refuses an upgrade. ``problem`` names the object."""

    problem: str
    fix: str

    def __str__(self) -> str:
        return f"{self.problem}: {self.fix}"


@dataclass(frozen=True, slots=True)
class Locale:
    """A locale in use. ``version`` is that of the library's sort order, if it has one."""

    provider: Literal["libc", "icu"]
    name: str
    version: str | None
    used_by: str


@dataclass(frozen=True, slots=True)
class ServerFacts:
    """The state of the source's primary, as far as it concerns all databases."""

    settings: dict[str, str]
    """The values in effect."""
    configured: dict[str, tuple[str, str]] = field(repr=False)
    """For each parameter in the configuration files: its value and the base name of the file."""
    hba: str = field(repr=False)
    bin_dir: str
    bootstrap_superuser: str
    template: dict[str, str | None]
    """The encoding and the locale columns of ``template0`` in ``pg_database``."""
    size_bytes: int
    databases: tuple[str, ...] = ()
    closed_databases: tuple[str, ...] = ()
    invalid_databases: tuple[str, ...] = ()
    tablespaces: tuple[str, ...] = ()
    """Locations outside the data directory."""
    in_place_tablespaces: tuple[str, ...] = ()
    prepared_transactions: tuple[str, ...] = ()
    logical_slots: tuple[str, ...] = ()

    @property
    def major(self) -> int:
        return int(self.settings["server_version_num"]) // 10000


@dataclass(frozen=True, slots=True)
class DatabaseFacts:
    """The objects of one database that matter to an upgrade. Relations have their qualified names."""

    name: str
    is_empty_template: bool = False
    materialized_views: tuple[str, ...] = ()
    low_oid_tables: tuple[str, ...] = ()
    extensions: tuple[str, ...] = ()
    locales: tuple[Locale, ...] = ()
    text_search_repairs: tuple[str, ...] = ()
    """The statements that compute the stored results of text search functions again."""


@dataclass(frozen=True, slots=True)
class InstallationFacts:
    """The capabilities of the new version on the target's first host."""

    parameters: frozenset[str]
    extensions: frozenset[str]
    locale_versions: dict[tuple[str, str], str | None]
    """By provider and name, for those of the source's locales that exist."""
