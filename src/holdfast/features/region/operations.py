"""The functions behind ``holdfast region``. All can be repeated after an interruption, and raise `HoldfastError`."""

import asyncio
import json
import time
import uuid
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import replace
from itertools import takewhile

from holdfast.accounting.loss_proof import find_failed_analyses
from holdfast.accounting.lost_reports import drop_duplicate_reports, read_lost_reports
from holdfast.api.agent_client import AgentUnavailableError
from holdfast.api.client import ClusterClient
from holdfast.api.procedure.types import Progress
from holdfast.api.requests import build_requester_headers
from holdfast.cluster.cluster_config import read_config
from holdfast.cluster.switchover import report_sessions
from holdfast.core.config.timeouts import REGION_ARCHIVE_TIMEOUT_MS
from holdfast.core.model.cluster_state import Region
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.drain import DEFAULT_DRAIN, DrainOptions
from holdfast.core.model.errors import ConfigurationError, DcsUnavailableError, HoldfastError, RefusalCode
from holdfast.core.model.findings import UNLOGGED_TABLES
from holdfast.core.model.node_report import NodeReport
from holdfast.core.model.region import REGION_PATH, RegionOperation, RegionReport, RegionRequest, build_standby_state
from holdfast.core.model.region_health import RegionRole
from holdfast.core.model.server_view import ServerStatus
from holdfast.dcs.interface import ABSENT_REVISION
from holdfast.features.cdc.types import SLOT_REPORT_TIMEOUT_MS, SLOTS_PATH, SlotsReport
from holdfast.features.region.preflight import find_refusals
from holdfast.features.region.rules import find_unlisted_clones
from holdfast.features.region.timeouts import RegionCommandTimeouts
from holdfast.features.region.types import RegionResult, RegionView
from holdfast.ha.region_requests import describe_archive_refusal, describe_slot_loss, find_archive_blocker
from holdfast.system.commands import run_command
from holdfast.system.waiting import Wait

_TIMEOUTS = RegionCommandTimeouts()
_STATUS_HINT = "see `holdfast region status`"


async def read_regions(cluster: ClusterClient) -> tuple[RegionView, Region, RegionView | None]:
    """Return the selected region, its pairing, and the other region if an agent of it responds. No etcd is needed."""
    if (own := await _observe(cluster, _list_urls(cluster))) is None:
        raise HoldfastError(f"no agent of {cluster.location} responds: start them, or select the other region")
    if (region := own.state.region) is None:
        raise HoldfastError(f"cluster {own.name} has no other region: create one with `holdfast region add`")
    other = await _observe(cluster, region.peer_urls)
    if other is None or other.state.cluster_id != region.peer_id:
        return own, region, None
    if (pairing := other.state.region) is not None and pairing.peer_id != own.state.cluster_id:
        # A request would fence, move or separate that other pair.
        raise HoldfastError(
            f"{other.name} has removed this region, and is paired with another cluster named {pairing.peer}: "
            "stop the services of the removed region, and select one of the pair"
        )
    return own, region, other


async def add_region(
    home: ClusterClient, standby: ClusterClient, progress: Progress, *, dry_run: bool = False
) -> RegionResult:
    """Make ``standby``, whose etcd and agents wait for a cluster, the standby region of ``home``."""
    if standby.name == home.name:
        raise ConfigurationError(f"both regions are named {home.name}: choose another --name for the new one")
    await _wait(lambda: _describe_missing_agents(standby), progress, _TIMEOUTS.start_timeout_ms)
    view = await _observe(home, _list_urls(home))
    urls = _list_urls(standby)
    if view is None or view.primary is None:
        raise HoldfastError(f"cannot add a region: {home.location} has no primary; see `holdfast status`")
    region = view.state.region
    existing = await standby.read_cluster_state()
    warnings = (
        ()
        if view.state.committed.quorum.num_sync
        else (f"{home.name} replicates asynchronously, so a failover there can leave the standby region diverged",)
    )
    if region is None or existing is None or existing.cluster_id != region.peer_id:
        refusals = [refusal async for refusal in find_refusals(home, view.state, standby)]
        if region is not None and (region.peer, set(region.peer_urls)) != (standby.name, set(urls)):
            refusals.append(f"{home.name} is already paired with {region.peer}: run `holdfast region remove` first")
        if refusals:
            raise HoldfastError("\n- ".join(("cannot add the region, and nothing was changed:", *refusals)))
        request = RegionRequest(RegionOperation.ADD, dry_run, standby.name, str(uuid.uuid4()), urls)
        if region is not None and not dry_run:  # the agents would take the new cluster state for an outdated one
            await _send(home, view, RegionRequest(RegionOperation.REMOVE))
            await _wait_for(home, view.urls.values(), lambda view: view.state.region is None, progress)
        lines = () if region is not None and dry_run else await _send(home, view, request)
        if dry_run:
            steps = f"copy the configuration and the policy to {standby.name}", f"clone the nodes of {standby.name}"
            return RegionResult(f"{standby.name} can become the standby region.", warnings, (*lines, *steps))
        await _initialize(home, standby)
    if not dry_run:
        await _wait_until_streaming(standby, progress)
    return RegionResult(f"{standby.name} is the standby region of {home.name}.", warnings)


async def _describe_missing_agents(cluster: ClusterClient) -> list[str]:
    try:
        await cluster.read_cluster_state()
        await cluster.discover()
    except DcsUnavailableError, ConfigurationError:
        return [f"waiting for the etcd and the agents of {cluster.name}"]
    reports = await cluster.fetch_required_reports(*cluster.nodes, *cluster.witnesses)
    return [f"waiting for the agent of {name}" for name, report in reports.items() if report is None]


async def _initialize(home: ClusterClient, standby: ClusterClient) -> None:
    """Fill the DCS of the new region. The cluster state is last, so that the servers start with the other values."""
    keys = DcsKeys(standby.name)
    dcs = standby.dcs()
    await dcs.put(keys.config, (await read_config(home)).config.to_json())
    own = {"nodes": (await standby.read_policy()).nodes, "paused": False}
    await dcs.put(keys.policy, (await home.read_policy()).model_copy(update=own).to_json())
    if (state := await home.read_cluster_state()) is None or state.region is None:
        raise HoldfastError(f"the pairing of {home.name} was removed meanwhile: run the command again")
    first = build_standby_state(state, _list_urls(home), standby.nodes, standby.witnesses)
    if await dcs.compare_and_swap(keys.cluster_state, first.to_json(), ABSENT_REVISION) is None:
        raise HoldfastError(f"cluster {standby.name} was created meanwhile: run the command again")


async def switch_regions(
    cluster: ClusterClient,
    progress: Progress,
    *,
    target: str | None = None,
    force: bool = False,
    lose_slots: bool = False,
    drain: DrainOptions = DEFAULT_DRAIN,
    dry_run: bool = False,
) -> RegionResult:
    """Move the primary to the region ``target``, by default the standby region.

    ``force`` accepts the loss of unlogged rows, and ``lose_slots`` that of the logical slots.
    """
    own, region, other = await read_regions(cluster)
    if target not in (None, own.name, region.peer):
        raise ConfigurationError(f"--to {target}: no such region (the regions are {own.name} and {region.peer})")
    if other is None:
        raise HoldfastError(f"cannot switch over: {region.peer} does not respond; {_STATUS_HINT}")
    old, new = (own, other) if _is_source(own, other) else (other, own)
    if target == old.name and not old.state.is_region_switchover and old.role is RegionRole.PRIMARY:
        return RegionResult(f"{target} is already the primary region.")
    if target == old.name:
        raise HoldfastError(f"a switchover to {new.name} is in progress: wait for it; {_STATUS_HINT}")
    warnings: list[str] = []
    stall_ms = None
    if is_new := old.role is RegionRole.PRIMARY and not old.state.is_region_switchover:
        warnings = await _check_switchover(cluster, old, lose_slots=lose_slots)
        request = RegionRequest(RegionOperation.SWITCHOVER, dry_run, force=force, lose_slots=lose_slots, drain=drain)
        if not dry_run and old.primary is not None:
            agent = cluster.client_for(old.urls[old.primary], cluster.auth_headers)
            await report_sessions(agent, old.primary, progress)
        steps = await _send(cluster, old, request)
        if not dry_run:
            warnings += steps[1:]  # the work that remained after the drain
    started_s = time.monotonic()  # the agent answers at the end of the drain
    if dry_run:
        return RegionResult(f"The primary can move to {new.name}.", tuple(warnings), steps if is_new else ())

    async def describe() -> list[str]:
        source, view = await asyncio.gather(*(_observe(cluster, v.urls.values()) for v in (old, new)))
        if source is not None and source.role is RegionRole.FENCED:
            raise HoldfastError(f"{old.name} is fenced, so commits may have been lost; {_STATUS_HINT}")
        if view is not None and view.primary and view.term != old.term + (old.role is RegionRole.PRIMARY):
            raise HoldfastError(f"{new.name} was promoted without the switchover, so commits may have been lost")
        # An abort is the second change after ``old``. An agent may report the first one late.
        has_ended = source and source.state.generation > old.state.generation + is_new
        if source and has_ended and source.primary and source.state.switchover_target is None:
            raise HoldfastError(
                f"the switchover was aborted, and {old.name} remains primary: see `holdfast incident events`"
            )
        return [] if view is not None and view.is_writable else [f"waiting for the promotion of {new.name}"]

    await _wait(describe, progress)
    message = f"{new.name} is the primary region. No commit was lost."
    if is_new:
        stall_ms = round((time.monotonic() - started_s) * 1000)
        message += f" Writes were unavailable for about {stall_ms} ms after the drain."
    return RegionResult(message, tuple(warnings), fields={"primary_region": new.name, "stall_ms": stall_ms})


def _is_source(own: RegionView, other: RegionView) -> bool:
    """Return whether ``own`` has the primary, or is giving it to ``other``, which has not been promoted yet."""
    if RegionRole.PRIMARY not in (own.role, other.role):
        return own.term > other.term
    return own.role is RegionRole.PRIMARY and own.term >= other.term


async def _check_switchover(cluster: ClusterClient, old: RegionView, *, lose_slots: bool) -> list[str]:
    """Return warnings about the data that does not reach the other region."""
    if old.primary is None:
        raise HoldfastError(f"cannot switch over: {old.name} has no primary; {_STATUS_HINT}")
    warnings = [str(finding) for finding in old.reports[old.primary].findings if finding.code == UNLOGGED_TABLES]
    agent = cluster.client_for(old.urls[old.primary], cluster.auth_headers)
    if slots := (await agent.get(SLOTS_PATH, SlotsReport.from_json, SLOT_REPORT_TIMEOUT_MS)).slots:
        problem = describe_slot_loss(slot.name for slot in slots)
        if not lose_slots:
            raise HoldfastError(f"cannot switch over: {problem}. Drop them, or give --lose-slots")
        warnings.append(f"{problem}: their consumers must start again from a new snapshot")
    return warnings


async def promote_region(
    cluster: ClusterClient,
    progress: Progress,
    *,
    fencing_command: str | None = None,
    fencing_timeout_s: float = _TIMEOUTS.fencing_timeout_s,
    force: bool = False,
    skip_archive: bool = False,
    dry_run: bool = False,
) -> RegionResult:
    """Fence the other region, and promote the selected one. ``fencing_command`` is run with ``sh -c``."""
    own, region, other = await read_regions(cluster)
    health = own.health
    fields: dict[str, object] = {name: getattr(health, name, None) for name in ("rpo_ms", "lag_bytes")}
    fields["fencing"] = None
    if is_new := own.role is not RegionRole.PRIMARY:
        if other is not None and other.primary and not force:
            raise HoldfastError(
                f"cannot promote: {region.peer} has a running primary, whose newest commits would be lost. "
                "Run `holdfast region switchover` instead, or give --force"
            )
        # The command waits for the archive itself: unlike a request, it can show progress and wait while there is any.
        request = RegionRequest(RegionOperation.PROMOTE, skip_archive=True)
        steps = await _send(cluster, own, replace(request, dry_run=True, fencing="planned"))
        progress(f"expected loss: {f'{health.describe_rpo()}; {health.describe_lag()}' if health else 'unknown'}")
        skipped = f"commits that are only in the archive of {region.peer} are lost"
        warnings: tuple[str, ...] = (skipped,) if skip_archive else ()
        if not skip_archive:
            _check_archive(own, region.peer)
        fencing = await _fence(cluster, region, other, progress, fencing_command, fencing_timeout_s, force, dry_run)
        fields["fencing"] = fencing
        if dry_run:
            steps = f"fence {region.peer}: {fencing}", *steps
            return RegionResult(f"{own.name} can be promoted.", warnings, steps, fields)
        started_s = time.monotonic()
        if not skip_archive:
            await _wait_for_archive(cluster, own, region.peer, progress)
        await _send(cluster, own, replace(request, fencing=fencing))
    elif other is not None and other.term > own.term:
        raise HoldfastError(f"{own.name} has been replaced by {other.name}; {_STATUS_HINT}")
    if not (dry_run or own.is_writable):
        await _wait_for(cluster, own.urls.values(), lambda view: view.is_writable, progress)
    if not is_new:
        return RegionResult(f"{own.name} is already the primary region.")
    promotion_ms = round((time.monotonic() - started_s) * 1000)
    start = "the request" if fencing == "forced" else "fencing"
    message = (
        f"{own.name} is the primary region, {promotion_ms} ms after {start}. Send the clients to its proxies. "
        f"When {region.peer} returns, see `holdfast region status`."
    )
    warnings += (f"{region.peer} was not fenced: keep all clients away from it",) if fencing == "forced" else ()
    return RegionResult(message, warnings, fields={**fields, "promotion_ms": promotion_ms})


async def _fence(
    cluster: ClusterClient,
    region: Region,
    other: RegionView | None,
    progress: Progress,
    command: str | None,
    timeout_s: float,
    force: bool,
    dry_run: bool,
) -> str:
    """Use each available means of fencing, and return the one that the promotion records."""
    problem = f"{region.peer} does not respond"
    has_fallback = command is not None or force
    if other is not None and other.state.committed.leader.node not in other.reports and not has_fallback:
        problem = f"the agent of the last primary of {region.peer} does not respond"
    elif other is not None:
        try:
            term = region.round_up(region.term)
            await _send(cluster, other, RegionRequest(RegionOperation.FENCE, dry_run, term=term))
            if not dry_run:
                await _wait_for(cluster, other.urls.values(), _has_stopped, progress, _TIMEOUTS.fence_timeout_ms)
            if command is None:
                return "confirmed by its agents"
        except HoldfastError as error:
            progress(problem := f"{region.peer} has not confirmed that its primary has stopped ({error})")
    if not has_fallback:
        raise HoldfastError(
            f"cannot promote: {problem}. It may still accept writes, which would all be lost. Give a --fencing-command "
            "that powers it off or cuts it off from its clients, or give --force if you have done so yourself"
        )
    if command is not None and not dry_run:
        progress("running the fencing command")
        variables = {"HOLDFAST_REGION": region.peer}
        result = await run_command(("sh", "-c", command), variables, timeout_s, _TIMEOUTS.kill_timeout_ms)
        if not result.ok:
            raise HoldfastError(f"cannot promote: the fencing command failed ({result.message}). Correct it")
    return "forced" if command is None else "fencing command"


def _check_archive(view: RegionView, peer: str) -> None:
    """Raise if the relay is known to be unable to read the archive."""
    relay = view.reports.get(view.state.relay or "")
    fallback = None if relay is None else relay.archive_fallback
    if fallback is not None and fallback.error is not None:
        raise _build_archive_refusal(view.name, peer, fallback.error)


def _build_archive_refusal(name: str, peer: str, reason: str) -> HoldfastError:
    return HoldfastError(
        f"{describe_archive_refusal(name, peer, reason)}. "
        "Correct that and run the command again, or give --skip-archive to lose those commits"
    )


async def _wait_for_archive(cluster: ClusterClient, own: RegionView, peer: str, progress: Progress) -> None:
    """Wait until the region has all WAL that is in the archive now. Raise if that stalls."""
    started_s = time.monotonic()
    wait = Wait(REGION_ARCHIVE_TIMEOUT_MS / 1000, poll_s=_TIMEOUTS.poll_interval_ms / 1000)
    seen = set[tuple[str, int | None]]()
    previous = None
    while True:
        elapsed_ms = (time.monotonic() - started_s) * 1000  # before the request, so that its duration does not count
        view = await _observe(cluster, own.urls.values()) or RegionView(own.state, {}, {})
        if (blocker := find_archive_blocker(view.state, view.reports, elapsed_ms)) is None:
            return
        if blocker != previous:
            progress(f"waiting for the archived WAL, which can reduce the loss: {blocker}")
        previous = blocker
        positions = {(name, report.replay_lsn) for name, report in view.reports.items()}
        if not (positions <= seen or view.is_streaming):  # a region that was not fenced can stream indefinitely
            wait.restart()
        seen |= positions
        if not await wait.pause():
            raise _build_archive_refusal(own.name, peer, blocker)


def _has_stopped(view: RegionView) -> bool:
    """Return whether no node can acknowledge a commit. Once the region is demoted, only its last leader could."""
    safe = (ServerStatus.ABSENT, ServerStatus.STOPPED, ServerStatus.STANDBY)
    leader = view.reports.get(view.state.committed.leader.node)
    is_stopped = leader is not None and all(report.status in safe for report in view.reports.values())
    return view.role is not RegionRole.PRIMARY and is_stopped


async def rejoin_region(cluster: ClusterClient, progress: Progress, *, dry_run: bool = False) -> RegionResult:
    """Let the selected region discard its divergent WAL, and wait until its nodes follow the other region."""
    own, region, other = await read_regions(cluster)
    if own.role is RegionRole.PRIMARY and (other is None or other.term <= own.term):
        raise HoldfastError(f"{own.name} is the primary region: select {region.peer} with --config")
    if other is None or other.primary is None:
        raise HoldfastError(f"cannot rejoin: {region.peer} has no primary that responds; {_STATUS_HINT}")
    await _wait_for(cluster, own.urls.values(), lambda view: view.role is not RegionRole.PRIMARY, progress)
    is_needed = not (region.may_rewind or own.is_streaming)
    steps = await _send(cluster, own, RegionRequest(RegionOperation.REJOIN, dry_run)) if is_needed else ()
    if dry_run:
        return RegionResult(f"{own.name} {'can rejoin' if is_needed else 'needs no request'}.", (), steps)
    await _wait_until_streaming(cluster, progress)
    reports, unreachable = await read_lost_reports(cluster)
    recent = list(takewhile(lambda event: event.kind != "region.rejoin_requested", reversed(await cluster.events())))
    evidence = [event.detail.get("evidence") for event in recent if event.kind == "wal.analyzed"]
    reports = [r for r in reports if r.epoch >= other.state.committed.epoch or r.evidence_dir in evidence]
    lost = [t.committed_at for report in drop_duplicate_reports(reports) for t in report.client_transactions]
    warnings = [f"{name} does not respond; its transactions are not counted" for name in unreachable]
    warnings += [f"the WAL of {r.member.node} was not read completely: {r.read_error}" for r in reports if r.read_error]
    warnings += [
        f"the rows of {report.member.node} are incomplete: {report.salvage.notes[0]}"
        for report in drop_duplicate_reports(reports)
        if report.salvage is not None and report.salvage.notes
    ]
    warnings += find_failed_analyses(recent, reports, {event.epoch for event in recent})
    warnings += find_unlisted_clones(recent, {report.member.node for report in reports})
    period = f", committed from {min(lost)} to {max(lost)}" if lost else ""
    message = (
        f"{own.name} is the standby region of {other.name}. Lost transactions found in its WAL: {len(lost)}{period}. "
        "See `holdfast incident lost show`."
    )
    return RegionResult(message, tuple(warnings), fields={"lost_transactions": len(lost)})


async def remove_region(
    cluster: ClusterClient, progress: Progress, *, force: bool = False, dry_run: bool = False
) -> RegionResult:
    """End the pairing. The primary region continues alone, and the other region's data is left as it is."""
    own, region, other = await read_regions(cluster)
    view, removed = (own, region.peer) if other is None or _is_source(own, other) else (other, own.name)
    is_demoted = other is not None and any(v.role is not RegionRole.PRIMARY for v in (own, other))
    warnings = (
        ()
        if is_demoted
        else (
            f"if {removed} was replaced by a promotion, it can no longer learn that: "
            "it accepts writes whenever it runs",
        )
    )
    if warnings and not (force or dry_run):
        raise HoldfastError(
            f"cannot remove {removed}: it has not confirmed that it is the standby region. If it was replaced by a "
            "promotion, it would accept writes when it returns. Give --force once it can never serve clients again"
        )
    steps = await _send(cluster, view, RegionRequest(RegionOperation.REMOVE, dry_run))
    if dry_run:
        return RegionResult(f"{removed} can be removed.", warnings, steps)
    await _wait_for(cluster, view.urls.values(), lambda view: view.state.region is None, progress)
    return RegionResult(f"{view.name} no longer has a standby region. Stop the services of {removed}.", warnings)


def _list_urls(cluster: ClusterClient) -> tuple[str, ...]:
    return tuple(cluster.api_url(name) for name in cluster.nodes if name in cluster.topology.addresses)


async def _observe(cluster: ClusterClient, urls: Iterable[str]) -> RegionView | None:
    """Ask the agents of either region at ``urls``. Return None if none of them has a cluster state."""

    async def ask(url: str) -> tuple[str, RegionReport, NodeReport] | None:
        agent = cluster.client_for(url, cluster.auth_headers)
        with suppress(AgentUnavailableError):
            region = await agent.get(REGION_PATH, RegionReport.from_json, _TIMEOUTS.poll_timeout_ms)
            return url, region, await agent.fetch_report(_TIMEOUTS.poll_timeout_ms)
        return None

    if not (answers := list(filter(None, await asyncio.gather(*map(ask, urls))))):
        return None
    # The term cannot order the states of one region, because it ends with the pairing.
    newest = max((report.region.state for _, report, _ in answers), key=lambda state: state.version)
    return RegionView(newest, {r.node: r for _, _, r in answers}, {r.node: url for url, _, r in answers})


async def _send(cluster: ClusterClient, view: RegionView, request: RegionRequest) -> tuple[str, ...]:
    """Send a request to an agent that reaches etcd, preferably the primary's or the relay's. Return its lines."""
    needs_checkpoint = request.operation is RegionOperation.SWITCHOVER
    leader = view.state.committed.leader.node
    name = max(view.urls, key=lambda name: (needs_checkpoint or view.reports[name].dcs_connected, name == leader))
    agent = cluster.client_for(view.urls[name], cluster.auth_headers | build_requester_headers())
    timeout_ms = (
        _TIMEOUTS.progress_timeout_ms + request.drain.max_duration_ms
        if needs_checkpoint
        else _TIMEOUTS.request_timeout_ms
    )
    wait: Wait | None = None
    try:
        while True:
            reply = await agent.submit(REGION_PATH, json.loads(request.to_json()), timeout_ms)
            wait = wait or Wait(_TIMEOUTS.refusal_timeout_ms / 1000)
            if reply.code != RefusalCode.TRY_AGAIN or not await wait.pause():
                break
    except AgentUnavailableError as error:
        raise HoldfastError(f"{name} of {view.name} did not answer the request ({error}); {_STATUS_HINT}") from error
    if not reply.ok:
        raise HoldfastError(f"{name} of {view.name} refused: {reply.message}")
    return tuple(line.strip() for line in reply.message.splitlines())


async def _wait_until_streaming(cluster: ClusterClient, progress: Progress) -> None:
    responded = set[str]()  # an agent that misses one poll is still waited for

    def is_done(view: RegionView) -> bool:
        responded.update(view.reports)
        is_confirmed = view.state.region is not None and not view.state.region.may_rewind
        streaming = {name for name, report in view.reports.items() if report.streaming}
        return is_confirmed and responded == streaming and view.is_streaming

    await _wait_for(cluster, _list_urls(cluster), is_done, progress, may_copy=True)


async def _wait_for(
    cluster: ClusterClient,
    urls: Iterable[str],
    is_done: Callable[[RegionView], bool],
    progress: Progress,
    timeout_ms: int = _TIMEOUTS.progress_timeout_ms,
    *,
    may_copy: bool = False,
) -> None:
    """Wait for ``is_done``.

    With ``may_copy``, the timeout does not run while a node copies or rewinds its data. A step such as the sync can
    take hours without a new line, and the node's agent stops a program that makes no progress.
    """
    is_working = False

    async def describe() -> list[str]:
        nonlocal is_working
        view = await _observe(cluster, urls)
        is_working = view is not None and any(report.progress for report in view.reports.values())
        if view is None:
            return ["waiting for the agents"]
        nodes = () if is_done(view) else view.state.data_nodes
        return [f"{name} of {view.name}: {view.describe_node(name)}" for name in nodes]

    await _wait(describe, progress, timeout_ms, lambda: may_copy and is_working)


async def _wait(
    describe: Callable[[], Awaitable[list[str]]],
    progress: Progress,
    timeout_ms: int = _TIMEOUTS.progress_timeout_ms,
    is_working: Callable[[], bool] = lambda: False,
) -> None:
    """Report each new line until there are none. Fail after ``timeout_ms`` without a new line or ``is_working``."""
    seen = set[str]()
    wait = Wait(timeout_ms / 1000, poll_s=_TIMEOUTS.poll_interval_ms / 1000)
    while lines := await describe():
        for line in lines:
            if line not in seen:
                progress(line)
            if line not in seen or is_working():
                wait.restart()
        seen.update(lines)
        if not await wait.pause():
            raise HoldfastError(f"no progress for {timeout_ms // 1000} s ({'; '.join(lines)}); {_STATUS_HINT}")
