"""The preparation of a node whose data directory a command has created, so that its agent starts a new cluster."""

from collections.abc import Mapping
from pathlib import Path

from holdfast.agent.bootstrap_request import REQUEST_FILE
from holdfast.agent.persistent_state import IdGenerator, PersistentState, PersistentStateFile
from holdfast.core.config.settings import NodeSettings
from holdfast.postgres.instance import Instance
from holdfast.system.account import refuse_root, refuse_root_on_installed_host
from holdfast.system.files import remove_durably, write_durably


def require_agent_user(config: Path, settings: NodeSettings) -> None:
    """Raise `ConfigurationError` if root would act on files that the agent's user can change, or could not read."""
    refuse_root(config, settings.node.state_dir)
    refuse_root_on_installed_host()


async def register_first_node(
    cluster: str,
    instance: Instance,
    timeline: int,
    cluster_id: str | None = None,
    entries: Mapping[str, str] | None = None,
) -> None:
    """Give the node a new identity, and ask its agent to create the cluster on the data directory's timeline.

    The agent first writes ``entries`` to the DCS, below the cluster's prefix.
    """
    cluster_id = cluster_id or IdGenerator().new_cluster_id()
    incarnation = IdGenerator().new_incarnation()
    state_dir = instance.state_dir
    instance.layout.set_incarnation(incarnation)
    for stale in (instance.layout.standby_record, instance.layout.incomplete_marker):
        remove_durably(stale)
    state = PersistentState(
        cluster, cluster_id, 0, incarnation, first_epoch=timeline, first_entries=tuple((entries or {}).items())
    )
    await PersistentStateFile(state_dir, instance.disk, instance.timeouts.stop_timeout_ms).save(state)
    write_durably(state_dir / REQUEST_FILE, b"", None)
