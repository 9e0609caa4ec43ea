"""pgBackRest's options for a repository's storage (https://pgbackrest.org/configuration.html#section-repository)."""

import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from holdfast.core.model.errors import ConfigurationError
from holdfast.features.backup.settings import RepositorySettings
from holdfast.system.commands import get_operator_environment
from holdfast.system.storage.s3 import S3Credentials

_AUTHORITY_OPTIONS: Final = {"s3": "s3-bucket", "gcs": "gcs-bucket", "azure": "azure-container", "sftp": "sftp-host"}
_PASSED_OPTION: Final = re.compile(
    r"repo1-(s3|gcs|azure|sftp|storage)-[a-z0-9-]+|repo1-block|repo1-bundle-(size|limit)|compress-(type|level)"
    r"|buffer-size|io-timeout|tcp-keep-alive-[a-z]+"
)
"""Options that affect neither what is stored nor for how long."""
_ERROR: Final = re.compile(r"ERROR: (.*?)(?=^\S*\s*(?:INFO|WARN|DETAIL): |\Z)", re.DOTALL | re.MULTILINE)


def build_storage_options(settings: RepositorySettings) -> dict[str, str]:
    """Return the options that select the top of the repository. Raises `ConfigurationError`."""
    passed = {} if settings.options_file is None else _read_options_file(settings.options_file)
    if not settings.is_remote:
        return passed | {"repo1-path": str(Path(str(settings.repository)))}
    url = urlsplit(str(settings.repository))
    options = _build_s3_options(settings) if settings.is_s3 else {}
    options |= passed
    if settings.is_s3 and "repo1-s3-key" not in options:
        has_web_identity = os.environ.get("AWS_ROLE_ARN") and os.environ.get("AWS_WEB_IDENTITY_TOKEN_FILE")
        options.setdefault("repo1-s3-key-type", "web-id" if has_web_identity else "auto")
    options["repo1-type"] = url.scheme
    options[f"repo1-{_AUTHORITY_OPTIONS[url.scheme]}"] = url.netloc
    options["repo1-path"] = url.path.rstrip("/") or "/"
    return options


def build_variables(options: Mapping[str, object]) -> dict[str, str]:
    """Return the environment that passes ``options``, which keeps secrets off the command line."""
    defaults = {
        "config": os.devnull,  # an existing /etc/pgbackrest.conf belongs to the operator
        "log-level-console": "off",
        "log-level-file": "off",
        "log-level-stderr": "warn",
        "log-timestamp": "n",
    }
    variables = {name: value for name, value in get_operator_environment().items() if name.startswith("AWS_")}
    for name, value in {**defaults, **options}.items():
        variables[f"PGBACKREST_{name.upper().replace('-', '_')}"] = str(value)
    return variables


def extract_error(stderr: str, status: int) -> str:
    """Return pgBackRest's error message as one line."""
    match = _ERROR.search(stderr)
    return " ".join(match[1].split()) if match else f"exit status {status} {stderr[-200:]}".strip()


def _build_s3_options(settings: RepositorySettings) -> dict[str, str]:
    options = {
        "repo1-s3-endpoint": str(settings.s3_endpoint).removeprefix("https://").rstrip("/"),
        "repo1-s3-region": settings.s3_region,
        "repo1-s3-uri-style": "path",
    }
    if settings.s3_key_file is not None:
        credentials = S3Credentials.read(settings.s3_key_file, "backup")
        options["repo1-s3-key"] = credentials.access_key_id
        options["repo1-s3-key-secret"] = credentials.secret.get_secret_value()
    if settings.s3_ca_file is not None:
        options["repo1-storage-ca-file"] = str(settings.s3_ca_file)
    return options


def _read_options_file(path: Path) -> dict[str, str]:
    try:
        lines = path.read_text(errors="replace").splitlines()
    except OSError as error:
        raise ConfigurationError(f"could not read backup.options_file {path}: {error.strerror}") from error
    options = {}
    for number, line in enumerate(map(str.strip, lines), 1):
        if line in ("", "[global]") or line.startswith("#"):
            continue
        name, _, value = map(str.strip, line.partition("="))
        name = re.sub(r"^repo\d*-", "repo1-", name)
        if name in options:
            raise ConfigurationError(f"{path} sets {name} twice: use a separate options_file for each repository")
        if not value or not _PASSED_OPTION.fullmatch(name):
            # The line is not quoted, because it may be a secret.
            raise ConfigurationError(
                f"line {number} of backup.options_file {path} cannot be passed to pgBackRest. Write NAME=VALUE with "
                "options for storage, compression or the network; Holdfast sets the location, the key and the retention"
            )
        options[name] = value
    return options
