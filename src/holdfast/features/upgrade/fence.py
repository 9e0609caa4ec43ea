"""Changes of the DCS record that decides which cluster is writable, for the commands and the agents.

See docs/internals/upgrade-second-cluster.md#the-fence. All functions raise `DcsUnavailableError`.
"""

from collections.abc import Awaitable, Callable
from dataclasses import replace

from holdfast.core.model.cluster_move import ClusterMove
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import HoldfastError
from holdfast.dcs.interface import Dcs

SettleCluster = Callable[[int, bool], Awaitable[None]]
"""Applies a generation to one cluster, and tells it whether it is the active one."""


async def begin_switch(dcs: Dcs, move: ClusterMove, timeout_ms: int) -> ClusterMove:
    """Begin the generation in which the active cluster is fenced. Raises `HoldfastError` if ``move`` is outdated."""
    begun = replace(move, generation=move.generation + 1, switch_timeout_ms=timeout_ms)
    if move.is_switching or await _replace_record(dcs, move, begun) != begun:
        raise HoldfastError("another cutover or rollback is in progress: see `holdfast upgrade major status`")
    return begun


async def decide_switch(dcs: Dcs, move: ClusterMove, active: str) -> ClusterMove:
    """End the generation of `begin_switch` with one write. Returns the decision, which may be another process's."""
    return await _replace_record(dcs, move, replace(move, generation=move.generation + 1, active=active))


async def open_active(dcs: Dcs, move: ClusterMove, source: SettleCluster, target: SettleCluster) -> ClusterMove:
    """Cancel the switch of ``move`` unless it is decided, open the active cluster, and let the proxies continue.

    Returns the newest record. Unless that `is_switching` again, the other cluster may then become a subscriber.
    """
    if move.generation % 2:
        move = await decide_switch(dcs, move, move.active)
    if move.generation % 2:
        return move
    await (source if move.active == move.source else target)(move.generation, True)
    return await _replace_record(dcs, move, replace(move, switch_timeout_ms=0)) if move.is_switching else move


async def settle(dcs: Dcs, move: ClusterMove, source: SettleCluster, target: SettleCluster) -> ClusterMove:
    """Make both clusters follow the record, as `open_active` does for one."""
    move = await open_active(dcs, move, source, target)
    if not move.is_switching:
        await (target if move.active == move.source else source)(move.generation, False)
    return move


async def update_copy(dcs: Dcs, copy: ClusterMove, generation: int, is_active: bool) -> ClusterMove:
    """Bring the record in the target's ``dcs`` up to the decision that its fence has received, and return it."""
    if generation % 2 or generation <= copy.generation:
        return copy
    decided = replace(copy, generation=generation, active=copy.target if is_active else copy.source)
    return await _replace_record(dcs, copy, decided, copy.target)


async def _replace_record(dcs: Dcs, old: ClusterMove, new: ClusterMove, cluster: str | None = None) -> ClusterMove:
    """Store ``new`` if the record of ``cluster`` (default: the source) is still ``old``, and return what is stored."""
    key = DcsKeys(cluster or old.source).cluster_move
    while (entry := await dcs.get(key)) is not None:
        if (stored := ClusterMove.from_json(entry.value)) != old:
            return stored
        if await dcs.compare_and_swap(key, new.to_json(), entry.revision) is not None:
            return new
    raise HoldfastError("the upgrade has been aborted")
