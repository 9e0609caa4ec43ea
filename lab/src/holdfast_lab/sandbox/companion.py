"""Sandboxes inside the directory of another one: the target of a major upgrade, and the standby region."""

import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial

from pydantic import ValidationError

from holdfast.core.config.settings import ClusterSettings
from holdfast.core.model.errors import ConfigurationError
from holdfast.system.files import write_durably
from holdfast_lab.sandbox import prerequisites
from holdfast_lab.sandbox.cluster import LocalCluster, StartupProgressCallback
from holdfast_lab.sandbox.configs import write_configs
from holdfast_lab.sandbox.layout import (
    SECRETS,
    ClusterFile,
    ClusterLayout,
    allocate_ports,
    claim_directory,
    make_directories,
    remove_cluster,
)


def derive_file(source: LocalCluster, name: str) -> ClusterFile:
    """Describe a cluster like ``source`` on other ports."""
    file = source.file
    return replace(
        file, cluster=name, ports=allocate_ports(file.nodes, None, any_port=True, witness=file.witness is not None)
    )


def create_companion(source: LocalCluster, layout: ClusterLayout, file: ClusterFile) -> LocalCluster:
    """Create a directory with the secrets and the CA of ``source``. Its agents will wait for a cluster."""
    with claim_directory(layout):
        file = replace(file, socket_root=None, complete=True)  # no bootstrap
        file = make_directories(layout, file, prerequisites.get_owner_ids(file.os_user))
        for path in map(source.layout.secret_file, SECRETS):
            if path.exists():
                write_durably(layout.secrets / path.name, path.read_bytes(), None)
        if source.layout.ca_dir.exists():
            shutil.copytree(source.layout.ca_dir, layout.ca_dir)
        write_configs(layout, file)
    return LocalCluster(layout, file)


@asynccontextmanager
async def open_standby_region(home: LocalCluster, name: str | None = None) -> AsyncIterator[LocalCluster]:
    """Yield the running second region of ``home``. One that is created here is removed unless it is detached."""
    layout = home.layout.second_region
    try:
        new_name = ClusterSettings(name="dr" if name is None else name).name
    except ValidationError as error:
        raise ConfigurationError(f"--name {name}: use up to 32 lower-case letters, digits and hyphens") from error
    if is_new := not layout.exists():
        # In one repository, each region finds the other's archive.
        backup = {"repository": str(home.layout.backups), **home.file.backup}
        cluster = create_companion(home, layout, replace(derive_file(home, new_name), backup=backup))
    elif name not in (None, (cluster := LocalCluster(layout, layout.load())).name):
        raise ConfigurationError(f"{layout.root} has region {cluster.name}: omit --name, or stop and delete it")
    try:
        if is_new:
            cluster.start(remove_unless_detached=True)
        else:
            ensure_running(cluster)
        yield cluster
    finally:
        await cluster.close()
        if is_new and not cluster.detached:
            await remove_companion(cluster)


def ensure_running(cluster: LocalCluster) -> None:
    """Start the supervisor in the background unless it runs."""
    if not cluster.is_supervised():
        cluster.start()
        cluster.detach()


async def wait_for_companions(source: LocalCluster, progress: StartupProgressCallback) -> None:
    """Wait until each cluster within the directory of ``source`` serves, if it has had a standby."""
    for layout in source.layout.list_companions():
        if (layout.data_dir(layout.load().nodes[-1]) / "PG_VERSION").exists():
            cluster = LocalCluster.open(layout.root)
            try:
                await cluster.wait_until_serving(partial(_report, progress, cluster.name))
            finally:
                await cluster.close()


def _report(progress: StartupProgressCallback, name: str, text: str) -> None:
    progress(f"{name}: {text}")


async def remove_companion(cluster: LocalCluster) -> None:
    await cluster.stop()
    remove_cluster(cluster.layout)
