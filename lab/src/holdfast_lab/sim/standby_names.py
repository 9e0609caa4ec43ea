"""Simulated ``synchronous_standby_names``: a pair of num_sync and the standby names."""

from holdfast.core.model.cluster_state import BARRIER_NAME, Quorum

SyncStandbyNames = tuple[int, frozenset[str]]
BARRIER: SyncStandbyNames = (1, frozenset({BARRIER_NAME}))
NO_SYNC_STANDBYS: SyncStandbyNames = (0, frozenset())


def quorum_to_names(quorum: Quorum | None) -> SyncStandbyNames:
    """Return the setting for a quorum, or the barrier for None."""
    if quorum is None:
        return BARRIER
    members = frozenset(m.application_name for m in quorum.members)
    return (quorum.num_sync, members) if quorum.num_sync else NO_SYNC_STANDBYS


def format_names(names: SyncStandbyNames) -> str:
    return f"ANY {names[0]} ({', '.join(sorted(names[1]))})" if names[0] else ""
