"""The start of a pod with an empty volume. Pods do not use the Kubernetes API, but read `ReleaseState` as files."""

from collections.abc import Mapping
from contextlib import aclosing
from pathlib import Path
from typing import Final

import structlog

from holdfast.agent.persistent_state import STATE_FILE
from holdfast.api.client import ClusterClient
from holdfast.api.procedure.types import Progress
from holdfast.core.config.settings import DcsSettings, NodeSettings
from holdfast.core.model.errors import ConfigurationError, DcsUnavailableError
from holdfast.dcs.etcd_members import EtcdMembers
from holdfast.dcs.local_member import LocalMember, prepare_to_join
from holdfast.features.deploy.kubernetes.types import Release
from holdfast.features.deploy.provision.rendering import render_etcd_environment
from holdfast.features.deploy.provision.types import Host, Inventory
from holdfast.features.deploy.timeouts import KubernetesTimeouts
from holdfast.postgres.layout import InstanceLayout
from holdfast.system import schedule
from holdfast.system.file_status import find_paths, path_exists
from holdfast.system.files import make_directory

CONFIG_DIRECTORY: Final = Path("/etc/holdfast")

log = structlog.get_logger(__name__)


def read_release() -> Release:
    """Read the chart's values. Raises `ConfigurationError`."""
    path = CONFIG_DIRECTORY / "release.json"
    try:
        return Release.model_validate_json(path.read_bytes())
    except (OSError, ValueError) as error:
        raise ConfigurationError(f"could not read {path}: {error}. Use the chart of the image's version") from error


def is_pending(key: str) -> bool:
    """Return whether ``database`` or ``etcd`` has yet to be created. Without a record, it is not."""
    path = CONFIG_DIRECTORY / key
    return path_exists(path) and path.read_text() == "pending"


async def may_create_database(settings: NodeSettings, cluster: ClusterClient, progress: Progress) -> bool:
    """Return whether this node is to create the cluster. Wait for etcd if only it can tell."""
    if settings.node.name != settings.cluster.nodes[0]:
        return False
    layout = InstanceLayout(settings.postgres.data_dir, settings.postgres.socket_dir, None)
    if path_exists(settings.node.state_dir / STATE_FILE) and not path_exists(layout.restore_marker):
        return False
    while is_pending("database"):
        try:
            return await cluster.read_cluster_state() is None  # the Job may not have recorded the creation yet
        except DcsUnavailableError as error:
            progress(f"waiting for etcd: {error}")
            await schedule.back_off(KubernetesTimeouts.poll_interval_s)
    return False


async def prepare_etcd(name: str, settings: DcsSettings, environment: Mapping[str, str]) -> dict[str, str]:
    """Return the environment of this pod's etcd member in the release ``name``, once it may start.

    Without its Raft log, a member could vote twice. It therefore takes a new identity, which needs the other two.
    """
    pods = [f"{name}-etcd-{ordinal}" for ordinal in range(len(settings.endpoints))]
    hosts = {pod: Host(name=pod, address=pod, kind="witness") for pod in pods}
    inventory = Inventory(name=name, hosts=tuple(hosts.values()), dcs_members=tuple(hosts), dcs_member_name=min(hosts))
    variables = render_etcd_environment(inventory, hosts[environment["ETCD_NAME"]])
    # A pod connects from its own address, not from that of its Service. The certificate's name is still checked.
    variables["ETCD_EXPERIMENTAL_PEER_SKIP_CLIENT_SAN_VERIFICATION"] = "true"
    variables |= environment
    local = LocalMember.from_environment(variables)
    make_directory(local.data_dir, None)
    if find_paths(local.data_dir, "member/wal/*.wal"):
        return variables
    async with aclosing(EtcdMembers(settings)) as client:
        has_seen_quorum = False
        while True:
            try:
                members = await client.list()
                has_seen_quorum = True
                entry = next((member for member in members if local.peer_url in member.peer_urls), None)
                if entry is None:
                    await client.add_voter(local.peer_url)
                elif entry.client_urls:
                    log.warning("dcs.member_replaced", reason="the volume is empty")
                    await client.remove(entry)
                else:
                    return variables | prepare_to_join(local, entry, members)
            except DcsUnavailableError as error:
                if is_pending("etcd") and not has_seen_quorum:
                    return variables
                hint = (
                    "A member without data needs both others. "
                    "Otherwise, see `holdfast manual admin/kubernetes#loss-of-etcd`."
                )
                log.warning("dcs.waiting", reason=str(error), hint=hint)
                await schedule.back_off(KubernetesTimeouts.poll_interval_s)
