"""``holdfast config import-pgbouncer``."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from holdfast.cli.output import expand_commands, json_option, print_json
from holdfast.core.model.errors import ConfigurationError
from holdfast.system.file_status import path_exists

if TYPE_CHECKING:
    from holdfast.core.config.settings import ProxySettings
    from holdfast.proxy.admin.pgbouncer.conversion import ImportNote, ImportResult

_MAX_INCLUDE_DEPTH = 10
"""PgBouncer's limit on nested %include directives."""
_DEFAULT_DCS_URL = "http://127.0.0.1:2379"


@click.command("import-pgbouncer")
@click.argument("file", type=click.Path(path_type=Path), metavar="PGBOUNCER.INI")
@click.option("--cluster", default="main", show_default=True, help="Name of the cluster.")
@click.option(
    "--dcs", "dcs_urls", multiple=True, metavar="URL", help=f"etcd endpoint; may be repeated. [{_DEFAULT_DCS_URL}]"
)
@click.option(
    "--output", type=click.Path(dir_okay=False, path_type=Path), help="Write the configuration to this new file."
)
@json_option
def import_pgbouncer(file: Path, cluster: str, dcs_urls: tuple[str, ...], output: Path | None, as_json: bool) -> None:
    """Convert a PgBouncer configuration to a proxy configuration, and list the settings that need review.

    PGBOUNCER.INI and the files it includes are not modified. Start the proxy with `holdfast run proxy --config FILE`.
    """
    from holdfast.core.config.toml_writer import to_toml
    from holdfast.proxy.admin.pgbouncer.conversion import import_config
    from holdfast.proxy.admin.pgbouncer.ini import PgBouncerIni
    from holdfast.system.files import write_atomically

    if output is not None and path_exists(output):
        raise ConfigurationError(f"--output {output} already exists: choose another file, or remove it first")
    try:
        converted = import_config(PgBouncerIni.parse("\n".join(_read_lines(file))))
    except ValueError as error:
        raise ConfigurationError(f"{file}: {error}") from error
    settings = _build_settings(converted, file, cluster, dcs_urls or (_DEFAULT_DCS_URL,))
    title = "\n".join(
        (
            f"Proxy configuration converted from {file.name}: holdfast run proxy --config FILE",
            *map(_format_note, converted.needs_review),
        )
    )
    text = to_toml(settings, title)
    if output is not None:
        write_atomically(output, text, None, synced=True)
    if as_json:
        notes = {name: [note._asdict() for note in getattr(converted, name)] for name in _TITLES}
        print_json({"configuration": text, **notes})
        return
    if output is None:
        click.echo(text, nl=False)
    for name, message in _TITLES.items():
        section_notes: list[ImportNote] = getattr(converted, name)
        if section_notes:
            click.echo(f"{message}:", err=True)
            for note in section_notes:
                click.echo(f"  {expand_commands(_format_note(note))}", err=True)


_TITLES = {
    "imported": "imported",
    "ignored": "not needed",
    "needs_review": "behavior differs, review these",
}


def _format_note(note: ImportNote) -> str:
    return f"{note.setting} = {note.value}: {note.message}"


def _read_lines(file: Path, depth: int = 0) -> Iterator[str]:
    """Yield the lines of a file, expanding %include directives."""
    from holdfast.proxy.admin.pgbouncer.ini import parse_include

    if depth > _MAX_INCLUDE_DEPTH:
        raise ConfigurationError(f"{file}: more than {_MAX_INCLUDE_DEPTH} nested %include directives")
    for line in _read_text(file).splitlines():
        included_path = parse_include(line)
        if included_path is None:
            yield line
        else:
            yield from _read_lines(_resolve_relative(file, Path(included_path)), depth + 1)


def _read_text(file: Path) -> str:
    try:
        return file.read_text(encoding="utf-8")
    except UnicodeDecodeError as error:
        raise ConfigurationError(f"{file}: not a text file ({error.reason})") from error
    except OSError as error:
        raise ConfigurationError(f"{file}: {error.strerror}") from error


def _resolve_relative(file: Path, included_path: Path) -> Path:
    """Resolve a path relative to the including file. PgBouncer uses its working directory, which is unknown here."""
    return included_path if included_path.is_absolute() else file.parent / included_path


def _build_settings(converted: ImportResult, file: Path, cluster: str, dcs_urls: tuple[str, ...]) -> ProxySettings:
    """Build the settings. Raises `ConfigurationError` if they are invalid."""
    from pydantic import ValidationError

    from holdfast.core.config.settings import ProxySettings
    from holdfast.core.config.validation import format_validation_error
    from holdfast.proxy.admin.pgbouncer.conversion import ImportNote
    from holdfast.proxy.pool.users import UserRegistry

    users_file = converted.proxy.get("users_file")
    if users_file is None:
        users_file = file.parent / "userlist.txt"
        message = f"proxy.users_file is {users_file}: list users there as `user password` or `user SCRAM-SHA-256$…`"
        converted.needs_review.append(ImportNote("auth_file", "", message))
    else:
        users_file = _resolve_relative(file, users_file)
        try:
            UserRegistry.parse(_read_text(users_file), str(users_file))
        except ConfigurationError as error:
            converted.needs_review.append(ImportNote("auth_file", str(users_file), str(error)))
    sections: dict[str, Any] = {"proxy": {**converted.proxy, "users_file": users_file}}
    if converted.timeouts:
        sections["timeouts"] = converted.timeouts
    sections |= {"cluster": {"name": cluster}, "dcs": {"endpoints": dcs_urls}}
    try:
        return ProxySettings.model_validate(sections)
    except ValidationError as error:
        first_error = error.errors()[0]
        requirement = format_validation_error(first_error["type"], first_error["msg"], first_error.get("ctx"))
        raise ConfigurationError(f"{'.'.join(map(str, first_error['loc']))}: {requirement}") from error
