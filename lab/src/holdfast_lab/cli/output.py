"""Options and output helpers that only the lab's commands use."""

from pathlib import Path

import click

from holdfast.cli.output import DEFAULT_DIRECTORY, remember_cluster_option

directory_option = click.option(
    "--dir",
    "directory",
    type=click.Path(file_okay=False, path_type=Path),
    default=DEFAULT_DIRECTORY,
    show_default=True,
    callback=remember_cluster_option,
    help="Directory of the cluster.",
)
output_option = click.option("--output", type=click.Path(path_type=Path), help="Write the result to this file as JSON.")


def emit_result(json_text: str, *, as_json: bool, output: Path | None) -> None:
    """Print a result if ``--json`` was given, and write it to the file named by ``--output``."""
    if as_json:
        click.echo(json_text, nl=False)
    if output is not None:
        try:
            output.write_text(json_text)
        except OSError as error:
            raise click.UsageError(f"--output {output}: cannot be written ({error.strerror}).") from error
