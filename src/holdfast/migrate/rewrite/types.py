"""The plan of a rewrite. Identifiers are quoted as SQL requires."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Final

from holdfast.model.json_record import JsonRecord

NAME_START: Final = "\x01\x02"
NAME_END: Final = "\x02\x01"
_MARKED_NAME: Final = re.compile(f"{NAME_START}(.*?){NAME_END}", re.DOTALL)


def unmark(sql: str) -> str:
    """Return the executable form of a statement of a `Definition`."""
    return _MARKED_NAME.sub(r"\1", sql)


class Stage(StrEnum):
    """The time at which the shadow table gets a definition."""

    LIKE = "like"
    """Copied by CREATE TABLE LIKE, which keeps expressions exactly."""
    TABLE = "table"
    """Before the copy."""
    INDEX = "index"
    """After the copy."""
    ATTACHED = "attached"
    """In the swap, because it would affect the copy. Only the active table has it."""
    EXTERNAL = "external"
    """In the swap. It belongs to another object, which refers to the active table."""


@dataclass(frozen=True, slots=True)
class Definition:
    """One property of a table as SQL. Names of tables and schemas are between `NAME_START` and `NAME_END`."""

    stage: Stage
    name: str
    create: str
    drop: str = ""
    validate: str = ""
    """The statement that validates a constraint which ``create`` adds as NOT VALID."""

    def rename(self, names: Mapping[str, str]) -> Definition:
        """Return the definition for other tables and schemas."""

        def apply(sql: str) -> str:
            return _MARKED_NAME.sub(lambda match: NAME_START + names.get(match[1], match[1]) + NAME_END, sql)

        return replace(self, create=apply(self.create), drop=apply(self.drop), validate=apply(self.validate))


def select_stages(definitions: Iterable[Definition], *stages: Stage) -> tuple[Definition, ...]:
    return tuple(definition for definition in definitions if definition.stage in stages)


@dataclass(frozen=True, slots=True)
class Column:
    """A column of the original table, and the statement's effect on it."""

    name: str
    old_type: str
    new_type: str
    was_generated: bool
    is_generated: bool
    conversion: str = ""
    """The USING expression, or the name for a type change without one. Empty if the type is not changed."""
    is_repeatable: bool = True
    """False if the conversion may give another result each time, so that it cannot be verified."""


@dataclass(frozen=True, slots=True)
class RewritePlan(JsonRecord):
    """The information that the steps after the creation of the shadow table need."""

    schema: str
    name: str
    prefix: str
    """The start of the names of the rewrite's own schemas, triggers and policies."""
    columns: tuple[Column, ...]
    key: tuple[str, ...]
    key_index: str
    """The index of the key, which is the only one during the copy."""
    old: tuple[Definition, ...]
    new: tuple[Definition, ...]
    """Those of `Stage.INDEX` name the shadow table, and the others the table itself."""
    sequences: tuple[str, ...]
    """The identity sequences that both tables have, without their schema."""
    statistics: tuple[tuple[str, str], ...]
    """The schema and name of each statistics object."""
    forced_tables: tuple[str, ...]
    """The tables whose row-level security applies to the migration although its role owns them."""
    settings: dict[str, str]
    """The settings of the first session. A resumed command must convert values in the same way."""
    sets_logged: bool | None = None
    """The new persistence of the table's serial sequences, if the statement changes it."""

    @property
    def table(self) -> str:
        return f"{self.schema}.{self.name}"
