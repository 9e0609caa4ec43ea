"""The part ``settings`` of the features, whose fields become fields of the core's models.

The models are completed when their modules are imported. A feature's ``settings`` module therefore cannot import those
modules (``settings``, ``policy`` and ``timeouts`` in this package), and every process pays for what it does import.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, cast

from pydantic import create_model

from holdfast.core.config.validation import DynamicSettings, Section
from holdfast.core.features import import_parts


@dataclass(frozen=True, slots=True)
class FeatureSettings:
    """The value of ``SETTINGS`` in a feature's ``settings`` module. Only the fields of ``files`` can be required."""

    sections: Mapping[str, type[Section]] = field(default_factory=dict)
    """Sections of the agent's file, by name. Each has a class of its own."""
    policy: type[DynamicSettings] | None = None
    """Fields of the policy."""
    timeouts: type[Section] | None = None
    """Fields of ``[timeouts]``."""
    files: tuple[type[Section], ...] = ()
    """Configuration files of the feature's own processes."""


class Extensible(Section):
    """Base of the models to which features add fields."""

    def get[SectionT: Section](self, kind: type[SectionT]) -> SectionT:
        """Return a feature's settings, without a copy. Raises `KeyError` if no feature adds ``kind`` to this model."""
        if isinstance(self, kind):
            return self
        return cast(SectionT, {type(section): section for section in vars(self).values()}[kind])


def list_feature_settings() -> list[FeatureSettings]:
    return [part.SETTINGS for part in import_parts("settings")]


def add_sections[SectionT: Section](model: type[SectionT]) -> type[SectionT]:
    """Decorate a model, which then also has the sections of the features."""
    sections = {name: (kind, kind()) for own in list_feature_settings() for name, kind in own.sections.items()}
    return _derive(model, [], sections)


def add_fields[SectionT: Section](
    select: Callable[[FeatureSettings], type[Section] | None],
) -> Callable[[type[SectionT]], type[SectionT]]:
    """Return a decorator of a model, which then also inherits from the class that ``select`` finds in each feature."""
    bases = [kind for kind in map(select, list_feature_settings()) if kind is not None]
    return lambda model: _derive(model, bases, {})


def _derive[SectionT: Section](
    model: type[SectionT], bases: list[type[Section]], fields: dict[str, Any]
) -> type[SectionT]:
    """Return a subclass under the name of ``model``, by which pickle finds it. The last base's fields come first."""
    parents: tuple[type[Section], ...] = (*reversed(bases), model)
    derived = create_model(
        model.__name__, __base__=parents, __module__=model.__module__, __doc__=model.__doc__, **fields
    )
    return cast(type[SectionT], derived)
