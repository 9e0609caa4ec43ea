"""``holdfast cluster certificates``: the private certificate authority."""

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import click

from holdfast.cli.output import echo, json_option, print_json
from holdfast.core.model.errors import ConfigurationError
from holdfast.system.file_status import path_exists

if TYPE_CHECKING:
    from holdfast.system.security.renewal import CertificateFile

_PATH = click.Path(path_type=Path)
_ca_option = click.option("--ca", "ca_dir", required=True, type=_PATH, help="Directory with ca.crt and ca.key.")
_days_option = click.option("--days", type=click.IntRange(1, 3650), help="Validity period.  [default: 825]")


@click.group()
def certificates() -> None:
    """Issue and renew certificates with a private CA."""


@certificates.command("create-ca")
@click.argument("directory", type=_PATH)
@click.option("--name", default="main", show_default=True, help="Name of the cluster.")
@json_option
def create_ca(directory: Path, name: str, as_json: bool) -> None:
    """Create a CA in DIRECTORY, for example to replace the current one."""
    from holdfast.system.security.pki import CertificateAuthority

    if path_exists(directory / "ca.crt"):
        raise ConfigurationError(f"{directory} already contains a CA: choose another directory")
    try:
        CertificateAuthority.create(name).save(directory)
    except OSError as error:
        raise ConfigurationError(f"cannot write to {directory}: {error.strerror}: choose another directory") from error
    if as_json:
        print_json({"ca_file": str(directory / "ca.crt"), "key_file": str(directory / "ca.key")})
    else:
        echo(f"Created {directory / 'ca.crt'}. Keep {directory / 'ca.key'} off the cluster's hosts.")


@certificates.command()
@click.argument("name")
@click.argument("addresses", nargs=-1)
@_ca_option
@click.option("--output", type=_PATH, help="Certificate file; its key gets the suffix .key.  [default: NAME.crt]")
@_days_option
@json_option
def issue(
    name: str, addresses: tuple[str, ...], ca_dir: Path, output: Path | None, days: int | None, as_json: bool
) -> None:
    """Issue a certificate for a host, with its host names and IP ADDRESSES, or for an operator, without any."""
    from holdfast.system.security.renewal import CertificateFile

    path = output or Path(f"{name}.crt")
    if path.suffix in ("", ".key"):
        raise ConfigurationError(f"--output {path}: name a certificate file, such as {name}.crt")
    file = CertificateFile(path, name, addresses)
    if path_exists(path) or path_exists(file.key_path):
        raise ConfigurationError(
            f"{path} or {file.key_path} exists: use `holdfast cluster certificates renew`, or choose another --output"
        )
    _write([file], ca_dir, days, as_json=as_json)


@certificates.command()
@click.argument("files", nargs=-1, required=True, type=_PATH)
@_ca_option
@_days_option
@json_option
def renew(files: tuple[Path, ...], ca_dir: Path, days: int | None, as_json: bool) -> None:
    """Replace the certificates in FILES, and the .key file next to each, keeping their names and addresses."""
    from holdfast.system.security.renewal import CertificateFile

    _write([CertificateFile.read(path) for path in files], ca_dir, days, as_json=as_json)


def _write(files: Sequence[CertificateFile], ca_dir: Path, days: int | None, *, as_json: bool) -> None:
    from holdfast.core.config.validation import CERTIFICATE_VALIDITY_DAYS
    from holdfast.system.security.pki import CertificateAuthority

    authority = CertificateAuthority.load(ca_dir)
    days = days or CERTIFICATE_VALIDITY_DAYS
    for file in files:
        file.write(authority, days)
        if not as_json:
            echo(f"Wrote {file.path} and {file.key_path} for {file.common_name}, valid for {days} days.")
    if as_json:
        print_json(
            [
                {"name": f.common_name, "addresses": f.addresses, "cert_file": str(f.path), "key_file": str(f.key_path)}
                for f in files
            ]
        )
