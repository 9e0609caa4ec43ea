"""The objects of a server that replication, backups or maintenance treat specially (docs/concepts/inventory.md)."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from holdfast.core.model.json_record import JsonRecord

_MAX_LISTED_NAMES: Final = 10


@dataclass(frozen=True, slots=True)
class Publication:
    """A publication. ``schemas`` are those of ``FOR TABLES IN SCHEMA``."""

    name: str
    has_all_tables: bool
    schemas: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class EventTrigger:
    """An enabled trigger on DDL. ``mode`` is ``evtenabled`` of pg_event_trigger; without ``tags``, any DDL fires it."""

    name: str
    mode: str
    tags: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Tablespace:
    """A user's tablespace. ``location`` is relative if it was created with ``allow_in_place_tablespaces``."""

    name: str
    location: str

    @property
    def is_in_place(self) -> bool:
        return not self.location.startswith("/")


@dataclass(frozen=True, slots=True)
class DatabaseInventory(JsonRecord):
    """The objects of one database, sorted. Relations have qualified SQL names; other names are not quoted."""

    name: str
    encoding: str = "UTF8"
    publications: tuple[Publication, ...] = ()
    subscriptions: tuple[str, ...] = ()
    unlogged_relations: tuple[str, ...] = ()
    """Tables and sequences. A sequence that belongs to a listed table is omitted."""
    event_triggers: tuple[EventTrigger, ...] = ()
    extensions: tuple[str, ...] = ()
    materialized_views: tuple[str, ...] = ()
    has_large_objects: bool = False

    @property
    def replica_event_triggers(self) -> list[EventTrigger]:
        """Users' triggers that fire even in Holdfast's sessions, whose ``session_replication_role`` is ``replica``."""
        return [t for t in self.event_triggers if t.mode != "O" and not t.name.startswith("holdfast_")]

    def list_publications_of_new_table(self, schema: str) -> list[str]:
        """Return the publications that would include a new logged table. Their subscribers stop at its first row."""
        return [p.name for p in self.publications if p.has_all_tables or schema in p.schemas]


@dataclass(frozen=True, slots=True)
class Inventory(JsonRecord):
    """The objects of a server, without ``template0`` and databases whose DROP was interrupted."""

    databases: tuple[DatabaseInventory, ...] = ()
    closed_databases: tuple[str, ...] = ()
    """Those that accept no connections, so that their contents are unknown."""
    tablespaces: tuple[Tablespace, ...] = ()

    @property
    def extensions(self) -> frozenset[str]:
        return frozenset(name for database in self.databases for name in database.extensions)


@dataclass(frozen=True, slots=True)
class UnloggedCheck:
    """What a change of the primary would do to its unlogged relations. Names are ``database.schema.name``."""

    names: tuple[str, ...] = ()
    """The relations that the policy does not name as disposable."""
    with_contents: tuple[str, ...] = ()
    """Those of them that were not seen to be empty."""
    expendable_files: frozenset[str] = frozenset()
    """The files of disposable relations, indexes and TOAST tables, relative to the data directory."""
    horizon_xid: int | None = None
    """The rows of every earlier transaction were seen. None if the server has no unlogged relation."""


def format_names(names: Sequence[str]) -> str:
    """Return the first names of a list on one line, so that none can imitate a line of the report."""
    listed = ", ".join(names[:_MAX_LISTED_NAMES]).replace("\n", "\\n")
    omitted = len(names) - _MAX_LISTED_NAMES
    return f"{listed} and {omitted:,} more" if omitted > 0 else listed
