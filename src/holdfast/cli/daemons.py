"""Commands that run the daemons: ``agent``, ``witness`` and ``proxy``."""

import contextlib
import os
import signal
import sys
from collections.abc import Awaitable, Callable
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn

import click

from holdfast import __version__
from holdfast.cli.cluster_lookup import read_config
from holdfast.cli.exit_status import TerminatedError, run_async
from holdfast.cli.imports import import_aiohttp, import_structlog
from holdfast.core.model.errors import ConfigurationError
from holdfast.system import daemon, memory
from holdfast.system.account import refuse_root, refuse_root_on_installed_host
from holdfast.system.clock import BootTimeLoop
from holdfast.system.resolver import store_addresses

if TYPE_CHECKING:
    import socket

    from pydantic import BaseModel

    from holdfast.core.config.settings import NodeSettings, ProxySettings, WitnessSettings
    from holdfast.dcs.interface import Dcs


config_option = click.option(
    "--config", "config", required=True, type=click.Path(path_type=Path), help="Configuration file (TOML)."
)
_check_option = click.option("--check", is_flag=True, help="Only check that this version can read the process's files.")


def _check_required_releases(context: click.Context, option: click.Parameter, required: list[tuple[str, str]]) -> None:
    """Refuse to replace a process of a later release while the policy has a setting that this one does not know."""
    if not required:
        return  # a daemon must reach `defer_sighup` before any slow import
    from holdfast.core.model.compatibility import parse_release

    for name, release in required:
        if parse_release(__version__) < parse_release(release):
            raise ConfigurationError(
                f"policy {name} needs Holdfast {release}, but this is {__version__}: reset the setting first"
            )


_requires_option = click.option(
    "--requires", nargs=2, multiple=True, hidden=True, expose_value=False, callback=_check_required_releases
)


def load_settings[SettingsT: BaseModel](path: Path, settings_type: type[SettingsT]) -> SettingsT:
    """Read a daemon's file, with the overrides in the environment. Raises `ConfigurationError`."""
    from holdfast.core.config.settings import parse_settings

    refuse_root(path)  # the settings name programs and files
    text = read_config(path)
    settings = parse_settings(text, settings_type, str(path), os.environ)
    _report_removed_settings(text)
    return settings


@cache  # the file is read again for each rehearsal
def _report_removed_settings(text: str) -> None:
    import tomllib

    from holdfast.core.config.overrides import PREFIX
    from holdfast.core.config.removed_settings import describe_removed_settings

    for section in ("hooks", "timeouts", "proxy"):
        prefix = f"{PREFIX}{section.upper()}__"
        names = {name.removeprefix(prefix).lower() for name in os.environ if name.startswith(prefix)}
        names.update(tomllib.loads(text).get(section, ()))
        for message in describe_removed_settings(section, names):
            click.echo(f"WARNING: {message}", err=True)


def configure_logs(**context: str) -> None:
    import_structlog()
    from holdfast.system.logging_setup import configure_process_logs

    memory.limit_buffers()  # the log has the first thread
    configure_process_logs(**context)


@click.command()
@config_option
@click.option("--bootstrap", is_flag=True, help="Create the cluster if it does not exist in the DCS.")
@click.option(
    "--supervised",
    is_flag=True,
    help="For containers: restart the agent if it crashes, and copy PostgreSQL's log to standard output.",
)
@_check_option
@_requires_option
def agent(config: Path, bootstrap: bool, supervised: bool, check: bool) -> None:
    """Run the agent that manages one PostgreSQL server.

    SIGHUP reloads the file. SIGTERM stops the agent and its server, after a switchover if that is the primary. SIGINT
    stops them without a switchover. SIGUSR2 acts like SIGTERM, but leaves a primary running for the next agent if
    unlogged tables or logical slots would be lost.
    """
    daemon.defer_sighup()
    from holdfast.core.config.settings import NodeSettings

    refuse_root_on_installed_host()
    read_settings = partial(load_settings, config, NodeSettings)
    settings = read_settings()
    if supervised and not check:
        _become_supervisor(settings)
    configure_logs(node=settings.node.name)
    if not check:
        from holdfast.system.priority import reserve_capacity

        reserve_capacity()  # before the slow imports, which would compete with every backend of a running server
    import_aiohttp(settings)
    from holdfast.agent.persistent_state import PersistentStateFile
    from holdfast.agent.run import run_node
    from holdfast.core.features import import_parts
    from holdfast.system.disk import DiskExecutor

    import_parts("agent")
    import_parts("routes")
    if check:
        import_parts("background")
        PersistentStateFile(settings.node.state_dir, DiskExecutor(), 0).load(settings.cluster.name)
        return
    daemon.reap_inherited_children()
    _run_voter(settings, settings.node.name, lambda dcs: run_node(settings, dcs, read_settings, bootstrap=bootstrap))


def _become_supervisor(settings: NodeSettings) -> NoReturn:
    from holdfast.agent import supervisor
    from holdfast.postgres.layout import InstanceLayout

    layout = InstanceLayout(settings.postgres.data_dir.resolve(), settings.postgres.socket_dir, None)
    paths = map(str, (layout.data_dir, layout.startup_log, layout.log_dir))
    command = [argument for argument in daemon.get_own_command() if argument != "--supervised"]
    signal.pthread_sigmask(signal.SIG_BLOCK, supervisor.SIGNALS)
    os.execv(sys.executable, [sys.executable, "-P", "-m", supervisor.__name__, *paths, *command])


@click.command()
@config_option
@_check_option
@_requires_option
def witness(config: Path, check: bool) -> None:
    """Run a witness: a voter without PostgreSQL, such as the third voter of a two-node cluster."""
    daemon.defer_sighup()
    from holdfast.core.config.settings import WitnessSettings

    read_settings = partial(load_settings, config, WitnessSettings)
    settings = read_settings()
    configure_logs(witness=settings.witness.name)
    import_aiohttp(settings)
    from holdfast.agent.run import run_witness
    from holdfast.core.features import import_parts

    import_parts("witness")
    import_parts("routes")
    if not check:
        _run_voter(settings, settings.witness.name, lambda dcs: run_witness(settings, dcs, read_settings))


def _run_voter(settings: NodeSettings | WitnessSettings, name: str, run: Callable[[Dcs], Awaitable[bool]]) -> None:
    """Call ``run`` with a DCS client, and re-execute the process if it returns True."""
    from holdfast.dcs.etcd import EtcdDcs

    async def main() -> None:
        dcs = EtcdDcs(settings.dcs, settings.cluster.name, settings.timeouts, owner=name)
        try:
            should_reexecute = await run(dcs)
        finally:
            await dcs.close()
        if should_reexecute:
            daemon.reexecute()  # before the event loop is closed, which restores the default action of SIGHUP

    store_addresses()
    memory.finish_imports()
    with contextlib.suppress(TerminatedError):
        run_async(main(), BootTimeLoop)


@click.command()
@config_option
def proxy(config: Path) -> None:
    """Run the proxy that clients connect to.

    On SIGTERM, it closes each client between two transactions, and exits after at most proxy.shutdown_timeout_s.
    On SIGINT, it exits at once.
    """
    daemon.defer_sighup()
    from holdfast.system.overlap import continue_in_child

    continue_in_child()  # before the large imports, which the parent does not need
    from holdfast.system.systemd import take_stored_sockets

    inherited = take_stored_sockets()
    from holdfast.core.config.settings import ProxySettings
    from holdfast.proxy.net.loop import new_event_loop

    settings = load_settings(config, ProxySettings)
    configure_logs(proxy=f"{settings.proxy.host}:{settings.proxy.write_port}")
    store_addresses()
    with contextlib.suppress(TerminatedError):
        run_async(_run_proxy(settings, lambda: load_settings(config, ProxySettings), inherited), new_event_loop)


async def _run_proxy(
    settings: ProxySettings, read_settings: Callable[[], ProxySettings], inherited: list[socket.socket]
) -> None:
    import_aiohttp(settings)
    from holdfast.proxy.cluster_move import connect_dcs
    from holdfast.proxy.process import run_proxy

    memory.finish_imports()
    if settings.proxy.workers > 1:
        from holdfast.proxy.workers.supervisor import supervise_workers

        await supervise_workers(settings, read_settings, inherited)
        return
    dcs = connect_dcs(settings)
    try:
        await run_proxy(settings, dcs, read_settings, inherited)
    finally:
        await dcs.close()
