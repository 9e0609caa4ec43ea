"""Serialization of settings as a commented TOML file."""

import re

import tomlkit
from pydantic import BaseModel

from holdfast.core.model.secret import REVEAL


def to_toml(settings: BaseModel, title: str) -> str:
    """Return the explicitly set values as TOML, each preceded by its description. ``title`` may have several lines."""
    document = tomlkit.document()
    for line in title.splitlines():
        document.add(tomlkit.comment(line))
    sections = settings.model_dump(mode="json", exclude_unset=True, exclude_none=True, context=REVEAL)
    for section, values in sections.items():
        table = tomlkit.table()
        for name, value in values.items():
            if description := getattr(settings, section).describe_field(name):
                table.add(tomlkit.comment(description))
            if isinstance(value, dict):  # inline, so that it stays next to its description
                inline = tomlkit.inline_table()
                inline.update(value)
                table.add(name, inline)
            else:
                table.add(name, value)
        document.add(section, table)
    # tomlkit writes ESC as \e, which only TOML 1.1 allows; tomllib reads 1.0.
    return re.sub(r"\\.", lambda escape: r"\u001b" if escape[0] == r"\e" else escape[0], tomlkit.dumps(document))
