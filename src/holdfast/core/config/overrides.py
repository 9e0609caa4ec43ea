"""Environment variables of the form ``HOLDFAST__SECTION__KEY``, which override settings of a configuration file."""

import tomllib
from collections.abc import Collection, Mapping
from ipaddress import IPv4Address
from pathlib import Path
from types import NoneType, UnionType
from typing import Annotated, Any, Final, Literal, Union, get_args, get_origin

from pydantic import BaseModel

from holdfast.core.config.removed_settings import REMOVED_SETTINGS
from holdfast.core.model.errors import ConfigurationError

PREFIX: Final = "HOLDFAST__"

SettingPath = tuple[str, ...]


def apply_overrides(
    document: dict[str, Any],
    model: type[BaseModel],
    environment: Mapping[str, str],
    other_models: Collection[type[BaseModel]],
) -> dict[SettingPath, str]:
    """Change a parsed file, and return the variable of each changed setting. Raises `ConfigurationError`.

    A setting that only ``other_models`` have is skipped, because commands run in the environment of a daemon.
    """
    applied = {}
    for variable in sorted(name for name in environment if name.startswith(PREFIX)):
        path = tuple(variable.removeprefix(PREFIX).lower().split("__"))
        kind = _find_type(model, path)
        if kind is None:
            if ".".join(path) in REMOVED_SETTINGS or any(_find_type(other, path) for other in other_models):
                continue
            raise ConfigurationError(f"{variable}: unknown setting {'.'.join(path)}: correct or unset the variable")
        table = document
        for name in path[:-1]:
            table = table.setdefault(name, {})
            if not isinstance(table, dict):
                raise ConfigurationError(f"{variable} cannot be applied: make {name} a table in the configuration file")
        table[path[-1]] = _parse_value(variable, environment[variable], kind)
        applied[path] = variable
    return applied


def _find_type(model: type[BaseModel], path: SettingPath) -> Any:
    kind: Any = model
    for name in path:
        if get_origin(kind) is dict:
            kind = get_args(kind)[1]
        elif name in getattr(kind, "model_fields", ()):
            kind = kind.model_fields[name].annotation
        else:
            return None
        while get_origin(kind) in (Annotated, Union, UnionType):
            kind = next(argument for argument in get_args(kind) if argument is not NoneType)
    return kind


def _parse_value(variable: str, text: str, kind: Any) -> object:
    if kind in (str, Path, IPv4Address) or get_origin(kind) is Literal:
        return text
    try:
        (value,) = tomllib.loads(f"value = {text}").values()
    except ValueError as error:
        raise ConfigurationError(f'{variable} is not a TOML value: write it like 5, true or ["a", "b"]') from error
    return value
