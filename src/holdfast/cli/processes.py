"""``holdfast agent``, ``holdfast proxy``, and the hidden ``supervise``: the processes themselves."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

import click

from holdfast.cli.exit_status import TerminatedError, run_async

if TYPE_CHECKING:
    from pydantic import BaseModel

    from holdfast.config.settings import NodeSettings, ProxySettings, WitnessSettings

    SettingsT = TypeVar("SettingsT", bound=BaseModel)

_config_option = click.option(
    "--config", "config", required=True, type=click.Path(path_type=Path), help="Configuration file (TOML)."
)


def _load_settings(path: Path, settings_type: type[SettingsT]) -> SettingsT:
    from holdfast.config.settings import parse_settings
    from holdfast.model.errors import ConfigurationError

    try:
        text = path.read_text()
    except UnicodeDecodeError as error:
        raise ConfigurationError(f"--config {path}: not a text file ({error.reason})") from error
    except OSError as error:
        raise ConfigurationError(f"--config {path}: {error.strerror}") from error
    return parse_settings(text, settings_type, str(path))


@click.command()
@_config_option
@click.option("--bootstrap", is_flag=True, help="Create the cluster if its store knows none yet.")
def agent(config: Path, bootstrap: bool) -> None:
    """Run the agent beside one PostgreSQL server."""
    from holdfast.config.settings import NodeSettings
    from holdfast.system.clock import BootTimeLoop
    from holdfast.system.logging_setup import configure_process_logs

    settings = _load_settings(config, NodeSettings)
    configure_process_logs(node=settings.node.name)
    with contextlib.suppress(TerminatedError):
        run_async(_run_agent(settings, bootstrap=bootstrap), BootTimeLoop)


async def _run_agent(settings: NodeSettings, *, bootstrap: bool) -> None:
    from holdfast.agent.run import run_node
    from holdfast.dcs.etcd import EtcdDcs

    dcs = EtcdDcs(settings.dcs, settings.cluster.name, settings.timeouts, owner=settings.node.name)
    try:
        await run_node(settings, dcs, bootstrap=bootstrap)
    finally:
        await dcs.close()


@click.command()
@_config_option
def witness(config: Path) -> None:
    """Run a voter that has no PostgreSQL: the third vote of a site with two nodes."""
    from holdfast.config.settings import WitnessSettings
    from holdfast.system.clock import BootTimeLoop
    from holdfast.system.logging_setup import configure_process_logs

    settings = _load_settings(config, WitnessSettings)
    configure_process_logs(witness=settings.witness.name)
    with contextlib.suppress(TerminatedError):
        run_async(_run_witness(settings), BootTimeLoop)


async def _run_witness(settings: WitnessSettings) -> None:
    from holdfast.agent.run import run_witness
    from holdfast.dcs.etcd import EtcdDcs

    dcs = EtcdDcs(settings.dcs, settings.cluster.name, settings.timeouts, owner=settings.witness.name)
    try:
        await run_witness(settings, dcs)
    finally:
        await dcs.close()


@click.command()
@_config_option
@click.option("--take-over", is_flag=True, help="Take the place of the proxy that runs at this address, if one does.")
def proxy(config: Path, take_over: bool) -> None:
    """Run the endpoint that clients connect to.

    With --take-over another version or configuration replaces a running proxy, and no client is refused: the ports are
    passed on, and clients follow as they come between two transactions. The old one ends when the last of its has left.
    """
    from holdfast.config.settings import ProxySettings
    from holdfast.proxy.net.loop import new_event_loop
    from holdfast.system.logging_setup import configure_process_logs

    settings = _load_settings(config, ProxySettings)
    configure_process_logs(proxy=f"{settings.proxy.host}:{settings.proxy.write_port}")
    with contextlib.suppress(TerminatedError):
        run_async(
            _run_proxy(settings, lambda: _load_settings(config, ProxySettings), takes_over=take_over), new_event_loop
        )


async def _run_proxy(settings: ProxySettings, read_settings: Callable[[], ProxySettings], *, takes_over: bool) -> None:
    from holdfast.dcs.etcd import EtcdDcs
    from holdfast.proxy.process import run_proxy

    owner = f"proxy {settings.proxy.host}:{settings.proxy.write_port}"
    dcs = EtcdDcs(settings.dcs, settings.cluster.name, settings.timeouts, owner=owner)
    try:
        await run_proxy(settings, dcs, read_settings, take_over=takes_over)
    finally:
        await dcs.close()


@click.command(hidden=True)
@click.argument("directory", type=click.Path(path_type=Path))
@click.option("--tied", is_flag=True, help="Stop everything when standard input ends.")
@click.option("--remove", is_flag=True, help="Then remove the directory, unless told to keep it.")
def supervise(directory: Path, tied: bool, remove: bool) -> None:
    """Keep the processes of a local cluster alive."""
    import asyncio

    from holdfast.sandbox.supervisor import AlreadySupervisedError, Supervisor

    try:
        asyncio.run(Supervisor(directory / "run", tied=tied, remove=directory if remove else None).run())
    except AlreadySupervisedError:
        raise click.ClickException(f"another supervisor already runs the cluster in {directory}") from None
