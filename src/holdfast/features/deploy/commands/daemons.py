"""``holdfast run vip`` and ``holdfast run helper``."""

import contextlib
import os
from functools import partial
from pathlib import Path

import click

from holdfast.cli.cluster_lookup import read_config
from holdfast.cli.daemons import config_option, configure_logs, load_settings
from holdfast.cli.exit_status import TerminatedError, run_async
from holdfast.system import memory
from holdfast.system.account import refuse_root


@click.command()
@config_option
@click.option("--check", is_flag=True, help="Only check this host's subnet, kernel and programs.")
def vip(config: Path, check: bool) -> None:
    """Run keepalived for the virtual address of `holdfast init --vip`.

    On SIGTERM, it releases the address, which ends the connections to it.
    """
    from holdfast.core.config.settings import parse_settings
    from holdfast.features.deploy.settings import VipSettings

    if not check:  # install.sh checks the operator's copy
        refuse_root(config)
    settings = parse_settings(read_config(config), VipSettings, str(config), os.environ)
    configure_logs(vip=str(settings.address))
    from holdfast.features.deploy.vip.run import check_host, run_vip

    if check:
        run_async(check_host(settings))
        return
    memory.finish_imports()
    with contextlib.suppress(TerminatedError):
        run_async(run_vip(partial(load_settings, config, VipSettings)))


@click.command()
@config_option
def helper(config: Path) -> None:
    """Run the service that sets the firewall for the agent.

    It runs as root, and does only what its file permits. `holdfast init` writes that from the key `hooks`.
    """
    configure_logs()
    from holdfast.features.deploy.privileged_service import HelperSettings, run_helper

    memory.finish_imports()
    with contextlib.suppress(TerminatedError):
        run_async(run_helper(partial(load_settings, config, HelperSettings)))
