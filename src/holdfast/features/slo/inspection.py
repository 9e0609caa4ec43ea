"""Inspection of the whole cluster before and after a game day."""

from collections.abc import Iterator

from holdfast.api.client import ClusterClient
from holdfast.api.procedure.rules import describe_status
from holdfast.api.procedure.runner import list_procedures
from holdfast.cluster.status import ClusterStatus, read_status
from holdfast.cluster.switchover import dry_run_switchover
from holdfast.core.config.policy import Durability, Policy
from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.model.cluster_state import ClusterState
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import HoldfastError
from holdfast.core.model.findings import UNLOGGED_TABLES, WEAKENING_CODES, Finding, Severity
from holdfast.features.backup.types import JobStatus
from holdfast.features.cdc.operations import list_slots_at_risk
from holdfast.features.incident.operations import read_incident_log
from holdfast.features.incident.types import OutageBasis
from holdfast.features.slo.operations import read_slo_report
from holdfast.features.slo.rules import evaluate_game_day
from holdfast.features.slo.settings import GameDayFault
from holdfast.features.slo.timeouts import GAME_DAY_RECOVERY_TIMEOUT_MS
from holdfast.features.slo.types import GameDay
from holdfast.ha.durability import is_async

GAME_DAY_SETTLE_MS = 3000
"""Time after a rejoin by which the proxies and the agents have recorded the events of a game day."""


async def list_refusals(cluster: ClusterClient, fault: GameDayFault) -> list[str]:
    """Return the reasons why ``fault`` must not be injected now. Raises `HoldfastError` if that cannot be checked."""
    status = await read_status(cluster)
    state = await cluster.read_cluster_state()
    if status.paused:
        return ["the cluster is paused: run `holdfast resume`"]
    if state is None or not status.healthy:
        alarms = [f"{name}: {f.message}" for name, f in _list_findings(status) if f.severity is Severity.ALARM]
        alarms += (f"{problem.subject}: {problem.message}" for problem in status.problems)
        detail = next(iter(alarms), status.wait_reason or status.tolerates)
        return [f"the cluster is not healthy ({detail}): see `holdfast status`"]
    reasons = [
        f"the {objective.name} error budget is spent: see `holdfast status slo`"
        for objective in (await read_slo_report(cluster)).objectives
        if objective.is_spent
    ]
    if status.size_limit is not None:
        reasons.append(status.size_limit.message)
    reasons += await _list_procedures(cluster, status, state)
    if fault is GameDayFault.CRASH:
        reasons += _list_risks(status, state, await cluster.read_policy())
        return reasons + await list_slots_at_risk(cluster)
    try:
        await dry_run_switchover(cluster, None)
    except HoldfastError as error:
        reasons.append(str(error))
    return reasons


async def _list_procedures(cluster: ClusterClient, status: ClusterStatus, state: ClusterState) -> list[str]:
    dcs = cluster.dcs()
    keys = DcsKeys(cluster.name)
    jobs = [JobStatus.from_json(entry.value) for entry in (await dcs.list(keys.backup_jobs)).entries]
    procedures = {
        **{f"a {job.kind} is running on {job.node}": True for job in jobs},
        "a switchover is in progress": state.switchover_target is not None,
        "a node is being added, removed or reinitialized": state.node_change is not None,
        "a restart is pending: run `holdfast restart --rolling`": any(node.pending_restart for node in status.nodes),
        **{describe_status(procedure): True for procedure in await list_procedures(cluster)},
    }
    return [reason for reason, applies in procedures.items() if applies]


def _list_risks(status: ClusterStatus, state: ClusterState, policy: Policy) -> Iterator[str]:
    """Yield the risks of a crash. The primary's agent looks for unlogged tables itself."""
    codes = WEAKENING_CODES - {UNLOGGED_TABLES}
    yield from (f"a crash could lose data: {f.message}" for _, f in _list_findings(status) if f.code in codes)
    if is_async(state.committed.quorum) or policy.durability is Durability.ASYNCHRONOUS:
        yield "a crash could lose data: replication is asynchronous"
    if policy.needs_approval:
        yield "the failover would wait for `holdfast failover approve`"


def _list_findings(status: ClusterStatus) -> list[tuple[str, Finding]]:
    by_name = {node.name: node.findings for node in status.nodes} | status.findings
    return [(name, finding) for name, findings in by_name.items() for finding in findings]


async def find_result(cluster: ClusterClient, day: GameDay, now_ms: int) -> GameDay | None:
    """Return the final state of a running game day, or None if it is too early. Raises `HoldfastError`."""
    age_ms = now_ms - day.started_at_ms
    state = await cluster.read_cluster_state()
    if age_ms < GAME_DAY_SETTLE_MS or state is None or state.leader is None or state.switchover_target is not None:
        return None
    policy = await cluster.read_policy()
    is_overdue = age_ms > GAME_DAY_RECOVERY_TIMEOUT_MS
    is_healthy = (await read_status(cluster)).healthy
    if not is_healthy and not is_overdue:
        return None
    log = await read_incident_log(cluster)
    incident = next((i for i in log.incidents if i.number > day.epoch), None)
    if state.epoch > day.epoch and not is_overdue:
        # The agents and the proxies record their events with a delay.
        if incident is None or (history := incident.history).serving_ms is None:
            return None
        is_measured = incident.outage is not None and incident.outage.basis is OutageBasis.COMMITS
        measured_ms = history.serving_ms + (0 if is_measured else ProxyTimeouts.first_commit_wait_ms)
        if now_ms < history.began_at_ms + max(history.rejoined_ms or 0, measured_ms) + GAME_DAY_SETTLE_MS:
            return None
        if history.rejoined_ms is None and history.new_primary != history.old_primary:
            return None
    lost_reports = [] if incident is None else log.get_lost_reports(incident)
    return evaluate_game_day(day, incident, lost_reports, policy, has_recovered=is_healthy)
