"""``holdfast config import-pgbouncer``: a proxy's configuration made of PgBouncer's."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from holdfast.cli.output import expand_commands, json_option, print_json
from holdfast.model.errors import ConfigurationError

if TYPE_CHECKING:
    from holdfast.config.settings import ProxySettings
    from holdfast.proxy.admin.pgbouncer.conversion import ImportNote, ImportResult

_MAX_INCLUDE_DEPTH = 10
"""PgBouncer's own limit of files within files."""
_DEFAULT_DCS_URL = "http://127.0.0.1:2379"


@click.group()
def config() -> None:
    """Generate configuration files."""


@config.command("import-pgbouncer")
@click.argument("file", type=click.Path(path_type=Path), metavar="PGBOUNCER.INI")
@click.option("--cluster", default="main", show_default=True, help="The cluster that the proxy is to lead to.")
@click.option(
    "--dcs", "dcs_urls", multiple=True, metavar="URL", help=f"A member of its etcd; repeat it. [{_DEFAULT_DCS_URL}]"
)
@click.option("--output", type=click.Path(dir_okay=False, path_type=Path), help="Write there, not to standard output.")
@json_option
def import_pgbouncer(file: Path, cluster: str, dcs_urls: tuple[str, ...], output: Path | None, as_json: bool) -> None:
    """Write the configuration of a proxy that does what PgBouncer did, and name what it cannot carry over.

    PGBOUNCER.INI is only read, with the files that it includes. Start the result with `holdfast proxy --config FILE`.
    """
    from holdfast.config.toml_writer import to_toml
    from holdfast.proxy.admin.pgbouncer.conversion import import_config
    from holdfast.proxy.admin.pgbouncer.ini import PgBouncerIni
    from holdfast.system.files import write_atomically

    if output is not None and output.exists():
        raise ConfigurationError(f"--output {output} exists already: name another file, or remove it first")
    try:
        converted = import_config(PgBouncerIni.parse("\n".join(_read_lines(file))))
    except ValueError as error:
        raise ConfigurationError(f"{file}: {error}") from error
    settings = _build_settings(converted, file, cluster, dcs_urls or (_DEFAULT_DCS_URL,))
    title = "\n".join(
        (f"The proxy, made of {file.name}: holdfast proxy --config FILE", *map(_format_remark, converted.needs_review))
    )
    text = to_toml(settings, title)
    if output is not None:
        write_atomically(output, text, None, synced=True)
    if as_json:
        remarks = {name: [remark._asdict() for remark in getattr(converted, name)] for name in _TITLES}
        print_json({"configuration": text, **remarks})
        return
    if output is None:
        click.echo(text, nl=False)
    for name, message in _TITLES.items():
        section_remarks: list[ImportNote] = getattr(converted, name)
        if section_remarks:
            click.echo(f"{message}:", err=True)
            for remark in section_remarks:
                click.echo(f"  {expand_commands(_format_remark(remark))}", err=True)


_TITLES = {
    "imported": "carried over",
    "ignored": "needed no more",
    "needs_review": "different here, please look at each",
}


def _format_remark(remark: ImportNote) -> str:
    return f"{remark.setting} = {remark.value}: {remark.message}"


def _read_lines(file: Path, depth: int = 0) -> Iterator[str]:
    """The text of a file and of those it includes."""
    from holdfast.proxy.admin.pgbouncer.ini import parse_include

    if depth > _MAX_INCLUDE_DEPTH:
        raise ConfigurationError(f"{file}: more than {_MAX_INCLUDE_DEPTH} files that include each other")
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
    """Relative names are meant from where PgBouncer was started; here the file beside the first one counts."""
    return included_path if included_path.is_absolute() else file.parent / included_path


def _build_settings(converted: ImportResult, file: Path, cluster: str, dcs_urls: tuple[str, ...]) -> ProxySettings:
    """Raises ConfigurationError for what the command line says wrongly."""
    from pydantic import ValidationError

    from holdfast.config.dynamic_settings import format_validation_error
    from holdfast.config.settings import ProxySettings
    from holdfast.proxy.admin.pgbouncer.conversion import ImportNote
    from holdfast.proxy.pool.users import UserRegistry

    users_file = converted.proxy.get("users_file")
    if users_file is None:
        users_file = file.parent / "userlist.txt"
        message = (
            f"proxy.users_file is {users_file}: list there who may log in, `user password` or `user SCRAM-SHA-256$…`"
        )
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
