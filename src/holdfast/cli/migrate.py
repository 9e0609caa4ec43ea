"""``holdfast migrate``."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import click

from holdfast.model.errors import ConfigurationError

if TYPE_CHECKING:
    from holdfast.api.client import ClusterClient

file_argument = click.argument("file", type=click.Path(dir_okay=False, allow_dash=True, path_type=Path))
dbname_option = click.option(
    "--dbname",
    "-d",
    default="",
    help="Database name or libpq connection string. The PG* variables apply, and the default host is a proxy.",
)


@click.group()
def migrate() -> None:
    """Apply SQL migration files without downtime."""


def read_script(file: Path) -> str:
    """Return the text of a UTF-8 file, or of the standard input for ``-``. Raises `ConfigurationError`."""
    try:
        return (click.get_binary_stream("stdin").read() if str(file) == "-" else file.read_bytes()).decode("utf-8-sig")
    except UnicodeDecodeError as error:
        raise ConfigurationError(f"could not read {file}: {error.reason}. Convert it to UTF-8") from error
    except OSError as error:
        raise ConfigurationError(f"could not read {file}: {error.strerror}") from error


def build_dsn(cluster: ClusterClient, dbname: str) -> str:
    """Complete ``--dbname`` and the PG* variables with the cluster's defaults. Raises `ConfigurationError`."""
    from holdfast.migrate.connection import complete_dsn

    return complete_dsn(dbname, cluster.topology.proxies, getattr(cluster, "write_dsn", ""))
