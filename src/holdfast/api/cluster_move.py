"""Operator functions that move the clients of a cluster's proxies to another cluster and back.

All are idempotent and raise `DcsUnavailableError`. ``source`` is the cluster with which the move began, also in a
rollback.
"""

import asyncio
from collections.abc import Callable
from dataclasses import replace

from holdfast.api.client import ClusterClient
from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.model.cluster_move import ClusterMove, MoveReport
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import HoldfastError
from holdfast.core.model.topology import ProxyRecord
from holdfast.system.waiting import Wait


async def read_move(cluster: ClusterClient) -> ClusterMove | None:
    """Return the cluster's record, or None if there is none or the move was abandoned."""
    entry = await cluster.dcs().get(DcsKeys(cluster.name).cluster_move)
    move = None if entry is None else ClusterMove.from_json(entry.value)
    return None if move is None or (move.is_final and move.active == move.source) else move


async def prepare_move(source: ClusterClient, target: ClusterClient) -> None:
    """Make the proxies of ``source`` connect to the DCS of ``target``, and those of ``target`` refuse clients."""
    move = await read_move(source)
    if move is None or move.source != source.name:  # the latter remains from the upgrade that created ``source``
        move = ClusterMove(source.name, target.name, source.name)
        await source.dcs().put(DcsKeys(source.name).cluster_move, move.to_json())
    elif move.target != target.name:
        raise HoldfastError(f"cluster {source.name} is already moving to {move.target}: finish or abort that upgrade")
    await _copy_record(move, target)


async def find_unready_proxies(source: ClusterClient, *, needs_primary: bool = True) -> list[str]:
    """Wait for the proxies after `prepare_move`, and describe those that cannot move.

    Without ``needs_primary``, only the target's DCS must be running.
    """

    def find_problem(report: MoveReport) -> str:
        is_waiting = needs_primary and not report.has_target_primary
        return report.problem or ("finds no primary in the target cluster" if is_waiting else "")

    foreign = [
        f"proxy {proxy.name} still has the settings of cluster {proxy.home_cluster}: give it those of {source.name}"
        for proxy in await _list_proxies(source)
        if proxy.home_cluster is not None
    ]
    return foreign + await _wait_for_proxies(source, find_problem)


async def list_pinned_sessions(source: ClusterClient) -> list[str]:
    """Describe the sessions that a move would terminate, as of about a second ago. Needs `prepare_move`."""
    reports = await _read_reports(source)
    return [f"{session} on proxy {name}" for name, report in reports.items() for session in report.pinned_sessions]


async def wait_until_moved(source: ClusterClient, target: ClusterClient) -> list[str]:
    """Inform the proxies of ``target`` of the active cluster; describe the proxies that have not moved in time."""
    move = await read_move(source)
    if move is None:
        return []
    await _copy_record(move, target)
    return await _wait_for_proxies(source, lambda report: "" if report.active == move.active else "has not moved")


async def end_move(source: ClusterClient, active: ClusterClient) -> None:
    """Make it final that ``active`` serves the clients. Raises `HoldfastError` if it does not, or during a switch.

    The record remains for proxies that are disconnected, and an inactive target's copy so that it refuses clients.
    """
    key = DcsKeys(source.name).cluster_move
    while (entry := await source.dcs().get(key)) and (move := ClusterMove.from_json(entry.value)).source == source.name:
        if move.is_switching or move.active != active.name:
            raise HoldfastError(
                f"cannot keep cluster {active.name}: a cutover or rollback has begun. "
                "See `holdfast upgrade major status`"
            )
        if await source.dcs().compare_and_swap(key, replace(move, is_final=True).to_json(), entry.revision):
            break
    if active.name != source.name:
        await active.dcs().delete(DcsKeys(active.name).cluster_move)


async def list_own_proxies(cluster: ClusterClient) -> list[ProxyRecord]:
    """Return the proxies whose replication connections reach ``cluster``, whichever cluster is active."""
    return [proxy for proxy in await _list_proxies(cluster) if proxy.home_cluster is None]


async def _list_proxies(cluster: ClusterClient) -> list[ProxyRecord]:
    return list(dict.fromkeys(await _list_processes(cluster)))  # the records of a proxy's workers are equal


async def _list_processes(cluster: ClusterClient) -> list[ProxyRecord]:
    entries = (await cluster.dcs().list(DcsKeys(cluster.name).proxy_addresses)).entries
    return [ProxyRecord.from_json(entry.value) for entry in entries]


async def _copy_record(move: ClusterMove, target: ClusterClient) -> None:
    if not (move.is_final or move.is_switching):
        await target.dcs().put(DcsKeys(target.name).cluster_move, move.to_json())


async def _read_reports(source: ClusterClient) -> dict[str, MoveReport]:
    prefix = DcsKeys(source.name).move_reports
    entries = (await source.dcs().list(prefix)).entries
    return {entry.key.removeprefix(prefix): MoveReport.from_json(entry.value) for entry in entries}


async def _wait_for_proxies(source: ClusterClient, find_problem: Callable[[MoveReport], str]) -> list[str]:
    wait = Wait(ProxyTimeouts.move_timeout_ms / 1000, poll_s=ProxyTimeouts.drain_poll_interval_ms / 1000)
    while True:
        reports, processes = await asyncio.gather(_read_reports(source), _list_processes(source))
        names = [
            process.process_name
            for process in (*processes, *await source.read_sidecars())
            if process.home_cluster is None
        ]
        found = {name: find_problem(reports[name]) if name in reports else "does not respond" for name in names}
        problems = [f"proxy {name} {problem}" for name, problem in found.items() if problem]
        if not problems or not await wait.pause():
            return problems
