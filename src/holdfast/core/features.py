"""The way in which the core finds the features, none of which it imports (docs/internals/features.md).

A feature is a package in ``holdfast/features`` whose name is listed in ``FEATURES`` there. Its parts are modules with
the names in `Part`. A process imports only the parts that it needs, and a feature has only those that it needs.
"""

from collections.abc import Mapping
from functools import cache
from importlib import import_module
from importlib.util import find_spec
from types import ModuleType
from typing import Final, Literal, NamedTuple

PACKAGE: Final = "holdfast.features"

Part = Literal["settings", "finding_codes", "routes", "agent", "background", "witness", "worker", "status", "trial"]
"""The modules through which a feature extends the core."""
FeaturePart = Literal["incident_report", "restored_records"]
"""The modules through which a feature extends another, which could not import it without a cycle."""


class CommandTable(NamedTuple):
    """Commands, described without importing them, so that ``--help`` is fast."""

    summaries: Mapping[str, Mapping[str, str]]
    """The summary of each visible top-level command, by task and name."""
    functions: Mapping[str, str]
    """``module:function`` by the words of a command. A group that has no entry consists only of those below it."""
    ranks: Mapping[str, int] = {}
    """The position of a top-level command in its section, lowest first; by default 0. Ties keep their order."""


@cache
def import_features() -> tuple[ModuleType, ...]:
    """Return the package of each feature, which holds at most ``COMMANDS``, a `CommandTable`."""
    return tuple(import_module(f"{PACKAGE}.{name}") for name in import_module(PACKAGE).FEATURES)


@cache
def import_parts(part: Part | FeaturePart) -> tuple[ModuleType, ...]:
    """Return the module ``part`` of each feature that has one. The first call reads the disk."""
    names = (f"{feature.__name__}.{part}" for feature in import_features())
    return tuple(import_module(name) for name in names if find_spec(name) is not None)
