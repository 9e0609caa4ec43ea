"""The properties of a table as SQL."""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Final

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
    """In the swap, because the copy does not need it, or would be affected by it. Only the active table has it."""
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

    def remove_names(self) -> Definition:
        """Return a form in which the definitions of two tables can be compared."""
        return Definition(self.stage, self.name, _MARKED_NAME.sub("", self.create))


def select_stages(definitions: Iterable[Definition], *stages: Stage) -> tuple[Definition, ...]:
    return tuple(definition for definition in definitions if definition.stage in stages)
