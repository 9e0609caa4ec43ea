"""Resolution of ``--config`` and ``--dir`` to a cluster client."""

import os
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING

import click

from holdfast.cli.exit_status import run_async
from holdfast.cli.extension import has_local_clusters
from holdfast.cli.imports import import_aiohttp, import_structlog
from holdfast.cli.local_clusters import load_local_clusters
from holdfast.cli.output import CONFIG_ENV_VAR, DEFAULT_CONFIG, DEFAULT_DIRECTORY, get_cluster_option
from holdfast.core.model.errors import ConfigurationError, DcsUnavailableError, HoldfastError

if TYPE_CHECKING:
    from holdfast.api.client import ClusterClient
    from holdfast.core.config.settings import ClientSettings, NodeSettings, WitnessSettings


PRIMARY_REGION_COMMANDS = frozenset(
    {
        "apply",
        "backup create",
        "backup expire",
        "backup mark",
        "check index migration",
        "check tuning",
        "cluster game-day run",
        "config edit",
        "config set",
        "config unset",
        "incident outcome",
        "migrate abort",
        "migrate contract",
        "migrate run",
        "restore rescue",
        "status slots",
    }
)
"""The commands that a standby or fenced region refuses before they begin. Agents refuse requests themselves."""


def run_with_cluster[T](
    operation: Callable[[ClusterClient], Awaitable[T]], *, discover: bool = True, is_view: bool = False
) -> T:
    """Discover the cluster that the command's `cluster_options` select, and run ``operation`` with a client for it.

    With ``is_view``, it connects only to the cluster, and waits for a slow source only for a limited time.
    Raises `ConfigurationError` if there is no cluster, and `HoldfastError` if it is stopped and the DCS is needed, or
    if the command is one of `PRIMARY_REGION_COMMANDS` and the other region has the primary.
    """
    import_structlog()
    from holdfast.core.config.timeouts import STATUS_WAIT_S
    from holdfast.system.logging_setup import configure_quiet_logs

    configure_quiet_logs()
    source, path = _select_source()
    cluster = _open_cluster(source, path)
    if is_view:
        import_aiohttp(cluster.settings)
        cluster.wait_limit_s = STATUS_WAIT_S
    command = _get_command_name()

    async def run() -> T:
        try:
            if discover:
                await cluster.discover()
            if command in PRIMARY_REGION_COMMANDS:
                await cluster.require_primary_region(f"run `holdfast {command}`")
            return await operation(cluster)
        except DcsUnavailableError as error:
            if cluster.is_running():
                raise
            raise HoldfastError(f"the cluster in {path} is not running: start it with `holdfast up`") from error
        finally:
            await cluster.close()

    return run_async(run())


def _get_command_name() -> str:
    """Return the words of the running command, without the program's name."""
    context = click.get_current_context(silent=True)
    words = []
    while context is not None and context.parent is not None:
        words.append(context.info_name or "")
        context = context.parent
    return " ".join(reversed(words))


def read_voter_settings() -> NodeSettings | WitnessSettings | None:
    """Return the selected file's settings if it is that of an agent or a witness. Raises `ConfigurationError`."""
    from holdfast.core.config.settings import parse_voter_settings
    from holdfast.system.account import refuse_root

    source, path = _select_source()
    settings = None if source == "--dir" else parse_voter_settings(read_config(path, source), path, os.environ)
    if settings is not None:
        refuse_root(path)  # these settings name programs
    return settings


def read_client_settings(path: Path, source: str, environment: Mapping[str, str] | None = None) -> ClientSettings:
    """Return a client's settings from any file. Raises `ConfigurationError`, which names ``source``."""
    from holdfast.core.config.settings import parse_client_settings
    from holdfast.system.account import require_own_secret

    settings = parse_client_settings(read_config(path, source), path, environment)
    dcs = settings.dcs
    passwords = dcs.password_file, dcs.reader_password_file, dcs.proxy_password_file
    keys = dcs.key_file, None if settings.tls is None else settings.tls.key_file
    for secret in (settings.api.token_file, *passwords, *keys):
        if secret is not None:
            require_own_secret(path, secret)
    return settings


def read_node_settings() -> NodeSettings | None:
    """Return the settings in the selected agent's file, or those of a local cluster's first node."""
    from holdfast.core.config.settings import NodeSettings

    source, path = _select_source()
    if source == "--dir":
        return load_local_clusters().read_first_node(path)
    settings = read_voter_settings()
    return settings if isinstance(settings, NodeSettings) else None


def read_config(path: Path, source: str = "--config") -> str:
    """Return the text of a configuration file. Raises `ConfigurationError`, which names ``source``."""
    try:
        return path.read_text()
    except UnicodeDecodeError as error:
        raise ConfigurationError(f"{source} {path}: not a text file ({error.reason})") from error
    except OSError as error:
        raise ConfigurationError(f"{source} {path}: {error.strerror}") from error


def _select_source() -> tuple[str, Path]:
    """Return the option or variable that selects the cluster, and its value."""
    if (option := get_cluster_option()) is not None:
        return option
    if variable := os.environ.get(CONFIG_ENV_VAR):
        return CONFIG_ENV_VAR, Path(variable)
    if has_local_clusters() and os.path.isdir(DEFAULT_DIRECTORY):
        return "--dir", DEFAULT_DIRECTORY
    try:
        DEFAULT_CONFIG.stat()
    except FileNotFoundError, NotADirectoryError:
        problem = f"{DEFAULT_CONFIG} does not exist"
        hint = f"Name a configuration file with --config or {CONFIG_ENV_VAR}"
        if has_local_clusters():
            problem = f"neither ./{DEFAULT_DIRECTORY} nor {DEFAULT_CONFIG} exists"
            hint += ", name a local cluster with --dir, or create one with `holdfast up`"
        raise ConfigurationError(f"no cluster is selected, and {problem}. {hint}") from None
    except OSError:
        pass  # reported when the file is read
    return "configuration file", DEFAULT_CONFIG


def _open_cluster(source: str, path: Path) -> ClusterClient:
    if source == "--dir":
        return load_local_clusters().open(path)
    from holdfast.api.client import ClusterClient

    return ClusterClient(read_client_settings(path, source, os.environ))
