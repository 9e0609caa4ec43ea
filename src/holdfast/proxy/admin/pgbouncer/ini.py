"""Parser for ``pgbouncer.ini`` (PgBouncer manual, "Configuration")."""

from __future__ import annotations

import configparser
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Final

SECTIONS: Final = ("pgbouncer", "databases", "users", "peers")

_PAIR: Final = re.compile(r"\s*(?P<name>\w+)\s*=\s*(?:'(?P<quoted>(?:[^']|'')*)'|(?P<plain>[^\s']*))(?=\s|\Z)")
_INCLUDE: Final = re.compile(r"%include\s+(?P<path>.+)")


@dataclass(frozen=True, slots=True)
class PgBouncerIni:
    """The parsed sections. Setting names are in lower case."""

    settings: Mapping[str, str]
    databases: Mapping[str, Mapping[str, str]]
    """Connection parameters by database name; ``*`` is the fallback entry."""
    users: Mapping[str, Mapping[str, str]]
    peers: Mapping[str, Mapping[str, str]]

    @classmethod
    def parse(cls, text: str) -> PgBouncerIni:
        """Parse text whose ``%include`` lines are already expanded. Raises `ValueError`."""
        parser = configparser.RawConfigParser(
            delimiters=("=",),
            comment_prefixes=(";", "#"),
            default_section="",
            strict=False,
            empty_lines_in_values=False,
        )
        parser.optionxform = str  # type: ignore[method-assign,assignment]
        try:
            # PgBouncer allows indentation, which configparser would read as a continuation line.
            parser.read_string("\n".join(line.strip() for line in text.splitlines()))
        except configparser.MissingSectionHeaderError as error:
            raise ValueError(f"line {error.lineno}: expected a section, such as [pgbouncer]") from error
        except configparser.ParsingError as error:
            raise ValueError("; ".join(f"line {line}: expected name = value" for line, _ in error.errors)) from error
        unknown = [name for name in parser.sections() if name not in SECTIONS]
        if unknown:
            raise ValueError(
                f"unknown section [{unknown[0]}]: expected one of {', '.join(f'[{name}]' for name in SECTIONS)}"
            )
        sections = {name: dict(parser[name]) if name in parser else {} for name in SECTIONS}
        settings = {name.lower(): value for name, value in sections.pop("pgbouncer").items()}
        entries = {section: dict(_parse_entries(section, lines)) for section, lines in sections.items()}
        return cls(settings, **entries)


def parse_include(line: str) -> str | None:
    """Return the path in an ``%include`` line, or None for any other line."""
    match = _INCLUDE.fullmatch(line.strip())
    return None if match is None else match["path"].strip()


def _parse_entries(section: str, lines: Mapping[str, str]) -> Iterator[tuple[str, dict[str, str]]]:
    for quoted, text in lines.items():
        name = quoted[1:-1].replace('""', '"') if quoted.startswith('"') and quoted.endswith('"') else quoted
        pairs = dict[str, str]()
        end = 0
        while match := _PAIR.match(text, end):
            value = match["plain"] if match["quoted"] is None else match["quoted"].replace("''", "'")
            pairs[match["name"].lower()] = value
            end = match.end()
        if text[end:].strip():
            raise ValueError(f"[{section}] {name}: expected name=value pairs separated by spaces")
        yield name, pairs
