"""What every page has: its template, its style, and how it gets onto the disk."""

from __future__ import annotations

import re
from datetime import UTC, datetime
from importlib import resources
from pathlib import Path

from jinja2 import DictLoader, Environment, StrictUndefined, Template
from markupsafe import Markup, escape

from holdfast.model.errors import HostEnvironmentError
from holdfast.model.formatting import format_duration
from holdfast.system.files import get_default_mode, write_atomically

_BACKQUOTED = re.compile(r"`([^`]+)`")


def compile_template(source: str) -> Template:
    """A template with the filters ``duration`` (of milliseconds), ``day`` and ``clock`` (of a time), ``code``."""
    environment = Environment(loader=DictLoader({"page": source}), autoescape=True, undefined=StrictUndefined)
    environment.filters |= {
        "duration": format_duration,
        "day": format_date,
        "clock": format_time,
        "code": format_code_spans,
    }
    return environment.get_template("page")


def read_resource(package: str, *path: str) -> str:
    """A file of a package."""
    return resources.files(package).joinpath(*path).read_text(encoding="utf-8")


def read_asset(package: str, *path: str) -> Markup:
    """One of our own files, which goes into a page as it is."""
    return Markup(read_resource(package, *path))


def read_stylesheet() -> Markup:
    """The style sheet of all pages."""
    return read_asset("holdfast.report", "style.css")


def format_code_spans(text: str) -> Markup:
    """A text in which what stands in backquotes is set as code."""
    return Markup(_BACKQUOTED.sub(r"<code>\1</code>", str(escape(text))))


def format_date(at: datetime) -> str:
    """``3 May 2024``."""
    return f"{at.day} {at:%B %Y}"


def format_time(at: datetime) -> str:
    """``14:03:07``."""
    return f"{at:%H:%M:%S}"


def to_datetime(at_ms: float) -> datetime:
    """Unix milliseconds as a time, UTC."""
    return datetime.fromtimestamp(at_ms / 1000, UTC)


def write_report_file(path: Path, text: str) -> None:
    """Write a file, whole or not at all; raises EnvironmentFault."""
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        write_atomically(path, text, None, get_default_mode())
    except OSError as error:
        raise HostEnvironmentError(
            f"the report cannot be written to {path}: {error.strerror}. Choose another place for it, or free some space"
        ) from error
