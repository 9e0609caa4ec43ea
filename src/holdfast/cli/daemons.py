"""Commands that run the daemons: ``agent``, ``witness``, ``proxy`` and the hidden ``supervise``."""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

import click

from holdfast.cli.cluster_lookup import read_config
from holdfast.cli.exit_status import TerminatedError, run_async
from holdfast.system.clock import BootTimeLoop

if TYPE_CHECKING:
    from pydantic import BaseModel

    from holdfast.config.settings import NodeSettings, ProxySettings, WitnessSettings

    SettingsT = TypeVar("SettingsT", bound=BaseModel)

_config_option = click.option(
    "--config", "config", required=True, type=click.Path(path_type=Path), help="Configuration file (TOML)."
)


def _load_settings(path: Path, settings_type: type[SettingsT]) -> SettingsT:
    from holdfast.config.settings import parse_settings

    return parse_settings(read_config(path), settings_type, str(path))


def _configure_logs(**context: str) -> None:
    # structlog imports rich and Pygments if it can, which take 5 MB and would only add color to tracebacks.
    sys.modules.setdefault("rich", None)  # type: ignore[arg-type]
    try:
        from holdfast.system.logging_setup import configure_process_logs
    finally:
        if sys.modules["rich"] is None:
            del sys.modules["rich"]
    configure_process_logs(**context)


@click.command()
@_config_option
@click.option("--bootstrap", is_flag=True, help="Create the cluster if it does not exist in the DCS.")
def agent(config: Path, bootstrap: bool) -> None:
    """Run the agent that manages one PostgreSQL server."""
    from holdfast.config.settings import NodeSettings

    settings = _load_settings(config, NodeSettings)
    _configure_logs(node=settings.node.name)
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
    """Run a witness: a voter without PostgreSQL, such as the third voter of a two-node cluster."""
    from holdfast.config.settings import WitnessSettings

    settings = _load_settings(config, WitnessSettings)
    _configure_logs(witness=settings.witness.name)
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
@click.option("--take-over", is_flag=True, help="Replace the proxy running at this address, if there is one.")
def proxy(config: Path, take_over: bool) -> None:
    """Run the proxy that clients connect to.

    With --take-over, the new process replaces a running proxy without refusing any connection. It receives the
    listening sockets, and then each session between two transactions. The old process exits after its last session.
    """
    from holdfast.config.settings import ProxySettings
    from holdfast.proxy.net.loop import new_event_loop

    settings = _load_settings(config, ProxySettings)
    _configure_logs(proxy=f"{settings.proxy.host}:{settings.proxy.write_port}")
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
@click.option("--tied", is_flag=True, help="Stop everything when standard input is closed.")
@click.option("--remove", is_flag=True, help="Remove the directory on exit, unless detached.")
def supervise(directory: Path, tied: bool, remove: bool) -> None:
    """Supervise the processes of a local cluster."""

    from holdfast.sandbox.supervisor import AlreadySupervisedError, Supervisor

    try:
        asyncio.run(Supervisor(directory / "run", tied=tied, remove=directory if remove else None).run())
    except AlreadySupervisedError:
        raise click.ClickException(f"another supervisor already runs the cluster in {directory}") from None
