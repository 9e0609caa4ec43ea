"""The replacement of a running standby's files: check, copy beside the server, then switch (docs/internals/repairs.md).

The state table stops the server only once the copy is complete. A copy is used only in the epoch in which it was made.
"""

from holdfast.core.model.cluster_state import ClusterState, NodeOperation
from holdfast.core.model.formatting import format_bytes
from holdfast.core.model.repair import CloneResources
from holdfast.core.model.server_view import ServerStatus
from holdfast.ha.actions import Action, CancelReinit, StageClone
from holdfast.ha.discard_wal import may_replace_data
from holdfast.ha.observation import Observation
from holdfast.ha.region import get_following_relay
from holdfast.ha.rules import find_clone_source

STAGING_RULE = "clone.stage"
_NEEDED_REPLICATION = {"max_wal_senders": 2, "max_replication_slots": 1}
"""For ``pg_basebackup --wal-method=stream`` (PostgreSQL manual, "pg_basebackup")."""
_RUNNING = (ServerStatus.STANDBY, ServerStatus.STARTING, ServerStatus.UNRESPONSIVE)


def find_clone_obstacle(source: str, resources: CloneResources) -> str | None:
    """Return why a copy of ``source`` cannot succeed, with a hint, or None."""
    for parameter, needed in _NEEDED_REPLICATION.items():
        if (free := resources.free_replication[parameter]) < needed:
            return (
                f"{parameter} on {source} leaves {free} unused, and a copy needs {needed}. See pg_stat_replication and "
                "pg_replication_slots there, or raise the parameter with `holdfast config set`"
            )
    for volume in resources.volumes:
        if volume.free_bytes < volume.needed_bytes:
            return (
                f'a copy of {source} needs {format_bytes(volume.needed_bytes)} in "{volume.path}" beside the present '
                f"files, and {format_bytes(volume.free_bytes)} are free. Enlarge that file system. If the present "
                "files are of no use and the other nodes are healthy, stop the agent, delete them and start it again"
            )
    return None


def is_reinit_requested(o: Observation, state: ClusterState) -> bool:
    """Return whether the operator's request to replace this data directory is pending."""
    change = state.node_change
    return change is not None and change.operation is NodeOperation.REINIT and change.retires(o.member)


def is_reinit_due(o: Observation, state: ClusterState) -> bool:
    """Return whether the operator's request to reinitialize this node is pending, and may be carried out now.

    It must not have failed, and a running upstream must be able to do without this data directory.
    """
    if not is_reinit_requested(o, state) or o.reinit_failed_ms is not None:
        return False
    return _has_running_upstream(o, state)


def _has_running_upstream(o: Observation, state: ClusterState) -> bool:
    if state.relay is not None:
        return get_following_relay(o, state) is not None
    return may_replace_data(o, state)


def may_switch(o: Observation) -> bool:
    """Return whether the data directory may be replaced now: the copy is complete, or the server is stopped anyway."""
    return o.has_staged_clone or o.server.status is ServerStatus.STOPPED


def is_clone_wanted(o: Observation) -> bool:
    """Return whether a copy that has been begun or completed is still to be used."""
    state = o.cluster_state
    if state is None or state.upstream_node is None or o.state_problem is not None or o.policy.paused:
        return False
    return o.needs_reinit or is_reinit_requested(o, state)


def plan_staging(o: Observation) -> tuple[Action, ...]:
    """Return the actions that begin a copy beside the running server, or withdraw a request that has failed."""
    state = o.cluster_state
    if state is None or not is_clone_wanted(o):
        return ()
    if o.reinit_failed_ms is not None:
        # If the source itself has failed, the request continues with its successor.
        has_outlasted = o.now_ms - o.reinit_failed_ms >= o.timeouts.hang_timeout_ms
        return (CancelReinit(),) if has_outlasted and _has_running_upstream(o, state) else ()
    source = find_clone_source(o, state)
    is_due = o.needs_reinit or is_reinit_due(o, state)
    return (StageClone(source),) if is_due and source is not None and o.server.status in _RUNNING else ()
