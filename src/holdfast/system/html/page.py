"""Template compilation, formatting filters and file output for reports."""

import re
from datetime import UTC, datetime
from importlib import resources
from pathlib import Path

from jinja2 import DictLoader, Environment, StrictUndefined, Template
from markupsafe import Markup, escape

from holdfast.core.model.errors import HostEnvironmentError
from holdfast.core.model.formatting import format_duration
from holdfast.system.files import get_default_mode, write_atomically

_BACKQUOTED = re.compile(r"`([^`]+)`")


def compile_template(source: str) -> Template:
    """Compile a template with the filters ``duration`` (milliseconds), ``day``, ``clock`` and ``code``."""
    env = Environment(loader=DictLoader({"page": source}), autoescape=True, undefined=StrictUndefined)
    env.filters |= {"duration": format_duration, "day": format_date, "clock": format_time, "code": format_code_spans}
    return env.get_template("page")


def read_resource(package: str, *path: str) -> str:
    return resources.files(package).joinpath(*path).read_text(encoding="utf-8")


def read_asset(package: str, *path: str) -> Markup:
    """Read a trusted package resource for inclusion in a page without escaping."""
    return Markup(read_resource(package, *path))


def read_stylesheet() -> Markup:
    return read_asset("holdfast.system.html", "style.css")


def read_uplot_stylesheet() -> Markup:
    return read_asset("holdfast.system.html", "uPlot.min.css")


def read_uplot_script() -> Markup:
    """Return the chart library, preceded by its license, which must accompany every copy."""
    license_text, script = (read_resource("holdfast.system.html", f"uPlot.{n}") for n in ("LICENSE.txt", "iife.min.js"))
    return Markup(f"/*\n{license_text}\n*/\n{script}")


def read_chart_script(package: str, *path: str) -> Markup:
    """Return uPlot, the shared helpers in ``charts.js`` and the given script of a report."""
    return Markup("\n").join(
        (read_uplot_script(), read_asset("holdfast.system.html", "charts.js"), read_asset(package, *path))
    )


def format_code_spans(text: str) -> Markup:
    """Escape ``text`` and wrap backquoted spans in ``<code>``."""
    return Markup(_BACKQUOTED.sub(r"<code>\1</code>", str(escape(text))))


def format_date(at: datetime) -> str:
    """Format a date as ``3 May 2024``."""
    return f"{at.day} {at:%B %Y}"


def format_time(at: datetime) -> str:
    return f"{at:%H:%M:%S}"


def to_datetime(at_ms: float) -> datetime:
    return datetime.fromtimestamp(at_ms / 1000, UTC)


def write_report_file(path: Path, text: str) -> None:
    """Write a file atomically. Raises `HostEnvironmentError`."""
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        write_atomically(path, text, None, get_default_mode())
    except OSError as error:
        raise HostEnvironmentError(
            f"could not write report to {path}: {error.strerror}. Choose another location or free some disk space"
        ) from error
