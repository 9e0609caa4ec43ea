"""The target of a sandbox's major upgrade: a second sandbox, inside the directory of the first."""

from __future__ import annotations

import re
import shutil
from dataclasses import replace

from holdfast.postgres.installation import Installation
from holdfast.sandbox import prerequisites
from holdfast.sandbox.cluster import LocalCluster, StartupProgressCallback
from holdfast.sandbox.configs import write_configs
from holdfast.sandbox.layout import (
    SECRETS,
    ClusterLayout,
    ServerProgram,
    allocate_ports,
    claim_directory,
    make_directories,
    remove_cluster,
)
from holdfast.system.files import write_durably


def create_target(source: LocalCluster, installation: Installation) -> LocalCluster:
    """Create the target's directory, with the source's secrets and CA. Its agents will wait for a cluster."""
    layout, file = source.layout.upgrade_target, source.file
    version = ".".join(map(str, installation.version))
    file = replace(
        file,
        cluster=re.sub(r"(-pg\d+)?\Z", "", file.cluster)[:24] + f"-pg{installation.major}",
        ports=allocate_ports(file.nodes, None, any_port=True, witness=file.witness is not None),
        postgresql=ServerProgram(version, installation.source, str(installation.bin_dir)),
        socket_root=None,
        parameters={},  # they become cluster-wide, except those that the new version lacks
        complete=True,  # no bootstrap
    )
    with claim_directory(layout):
        file = make_directories(layout, file, prerequisites.get_owner_ids(file.os_user))
        for path in (*map(source.layout.secret_file, SECRETS), source.layout.users_file):
            if path.exists():
                write_durably(layout.secrets / path.name, path.read_bytes(), None)
        if source.layout.ca_dir.exists():
            shutil.copytree(source.layout.ca_dir, layout.ca_dir)
        write_configs(layout, file)
    write_configs(source.layout, source.file)  # an earlier version did not set proxy.upgrade_config_file
    return LocalCluster(layout, file)


def ensure_running(cluster: LocalCluster) -> None:
    """Start the supervisor in the background unless it runs."""
    if not cluster.is_supervised():
        cluster.start()
        cluster.detach()


async def wait_for_target(source: LocalCluster, progress: StartupProgressCallback) -> None:
    """Wait until the target accepts writes, if there is one and it has had a standby."""
    layout = source.layout.upgrade_target
    if layout.exists() and (layout.data_dir(layout.load().nodes[-1]) / "PG_VERSION").exists():
        target = LocalCluster.open(layout.root)
        try:
            await target.wait_until_serving(lambda text: progress(f"target: {text}"))
        finally:
            await target.close()


async def remove_target(target: LocalCluster) -> None:
    await target.stop()
    remove_cluster(target.layout)


def retire(source: LocalCluster) -> None:
    """Make the source's directory stand for the target."""
    write_durably(source.layout.retired_marker, b"", None)


def inherit_ports(layout: ClusterLayout) -> None:
    """Give a stopped cluster the client ports of the retired one that it has replaced, once that has stopped too."""
    retired = ClusterLayout(layout.root.parent)
    if retired.upgrade_target != layout or not retired.retired_marker.exists():
        return
    previous, current = LocalCluster(retired, retired.load()), LocalCluster(layout, layout.load())
    inherited = layout.root / "inherited-ports"
    if not (inherited.exists() or previous.is_running() or current.is_running()):
        ports = replace(current.file.ports, write=previous.file.ports.write, read=previous.file.ports.read)
        layout.save(replace(current.file, ports=ports))
        inherited.touch()  # `holdfast up --port` can change them from now on
