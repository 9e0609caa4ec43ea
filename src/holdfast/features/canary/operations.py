"""The procedure of a canary: apply a change to one standby, compare it with the others, and keep or roll it back."""

import asyncio
import contextlib
import time
import uuid
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import asdict, dataclass, replace
from functools import partial

from holdfast.api.agent_client import AgentUnavailableError
from holdfast.api.client import ClusterClient
from holdfast.api.node_progress import timeout_when_stalled
from holdfast.api.procedure.runner import Procedure, open_procedure
from holdfast.api.procedure.types import PlannedStep, ProcedureKind, ProcedureRecord, ProcedureStep, Progress
from holdfast.api.requests import require_operator_right
from holdfast.cluster.cluster_config import ConfigChangeResult, change_config, read_config
from holdfast.cluster.restart import restart_node
from holdfast.core.config.timeouts import CANARY_PERIOD_MS, Timeouts
from holdfast.core.model.cluster_config import NEW_BINARIES
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.drain import DEFAULT_DRAIN, DrainOptions
from holdfast.core.model.errors import ConfigurationError, DcsUnavailableError, HoldfastError
from holdfast.features.canary import rules
from holdfast.features.canary.preflight import CanaryPlan, list_readable_standbys
from holdfast.features.canary.timeouts import CanaryTimeouts
from holdfast.features.canary.traffic import ReadTraffic
from holdfast.features.canary.types import (
    TRIAL_PATH,
    Assessment,
    CanaryResult,
    Period,
    Stage,
    TrialRequest,
    TrialStatus,
)
from holdfast.system import schedule
from holdfast.system.tasks import cancel_and_wait
from holdfast.system.waiting import Wait

_ABORT_COMMAND = "holdfast config canary abort"
_RECORD = ProcedureRecord(ProcedureKind.CANARY, "", "the canary", "", _ABORT_COMMAND)
_PERIODS_BEFORE = 3
_PERIODS_ALWAYS_ASSESSED = 30


@dataclass(frozen=True, slots=True)
class CanaryReport:
    """The outcome of `run_canary`. A dry run has only ``steps``."""

    node: str
    warnings: tuple[str, ...]
    steps: tuple[PlannedStep, ...] = ()
    result: CanaryResult | None = None
    reason: str = ""
    advice: str = ""
    """The state in which a canary that did not pass has left the cluster, and what to do."""
    config: ConfigChangeResult | None = None


class _NotPassedError(HoldfastError):
    def __init__(self, assessment: Assessment) -> None:
        super().__init__(assessment.reason)
        self.assessment = assessment


async def run_canary(
    cluster: ClusterClient,
    make_plan: Callable[[], Awaitable[CanaryPlan]],
    progress: Progress,
    *,
    observation_s: int,
    dry_run: bool = False,
    drain: DrainOptions = DEFAULT_DRAIN,
) -> CanaryReport:
    """Test a change, and store its parameters if it passes. Raises `HoldfastError` after a rollback.

    An interrupted canary is aborted first, because its measurements are lost.
    """
    await require_operator_right(cluster)
    if not dry_run:
        await abort_canary(cluster, progress)
    async with open_procedure(cluster, _RECORD, progress, dry_run=dry_run) as procedure:
        plan = await make_plan()
        canary = _Canary(cluster, procedure, plan, observation_s, drain)
        steps = canary.build_steps()
        report = CanaryReport(plan.node, plan.warnings)
        if dry_run:
            return replace(report, steps=tuple(await procedure.plan(steps)))
        for warning in plan.warnings:
            progress(f"WARNING: {warning}")
        tasks = [asyncio.create_task(canary.traffic.record.run()), asyncio.create_task(canary.renew_trial())]
        try:
            title = f"the canary of {', '.join(plan.names)} on {plan.node}"
            await procedure.update(title=title, data={"node": plan.node, "canary_id": canary.canary_id})
            await procedure.run(steps)
            await procedure.finish()
        except _NotPassedError as failure:
            await canary.roll_back(steps, failure.assessment)
        except BaseException as error:
            reason = str(error).partition("\n")[0] or "the command was interrupted"
            await canary.roll_back(steps, Assessment(CanaryResult.INCONCLUSIVE, reason))
            raise
        finally:
            await cancel_and_wait(*tasks)
        await canary.traffic.record.withdraw()
        result, reason = canary.assessment
        return replace(report, result=result, reason=reason, advice=canary.advise(), config=canary.config)


async def abort_canary(cluster: ClusterClient, progress: Progress, *, dry_run: bool = False) -> str | None:
    """Complete the rollback of an interrupted canary, and return its title; None if there is none."""
    async with open_procedure(cluster, _RECORD, progress, dry_run=dry_run) as procedure:
        if procedure.is_new:
            return None
        await procedure.abort(
            [
                ProcedureStep("withdraw", "withdraw the pending values", _skip, partial(_restore, cluster, procedure)),
                ProcedureStep("apply", "apply the change", _skip, partial(_end_trial, cluster, procedure)),
            ]
        )
        if not dry_run:
            await cluster.dcs().delete(DcsKeys(cluster.name).canary_route)
        return procedure.record.title


async def _skip() -> None:
    """Do nothing: an interrupted canary is only undone."""


async def _send(cluster: ClusterClient, node: str, request: TrialRequest) -> TrialStatus:
    timeout_ms = Timeouts.config_check_timeout_ms if request.action != "renew" else 3 * CANARY_PERIOD_MS
    agent = cluster.agent_client(node)
    return await agent.call("POST", TRIAL_PATH, TrialStatus.from_json, HoldfastError, timeout_ms, body=asdict(request))


async def _end_trial(cluster: ClusterClient, procedure: Procedure) -> None:
    """Have the agent roll the change back, and wait until it has."""
    node = procedure.data["node"]
    try:
        async with timeout_when_stalled(cluster, node):
            await _request_rollback(cluster, procedure, node)
    except TimeoutError:
        raise HoldfastError(
            f"{node} has not confirmed the rollback. Its agent completes it before the node can be promoted: "
            f"check `holdfast status`, and run `{_ABORT_COMMAND}`"
        ) from None


async def _request_rollback(cluster: ClusterClient, procedure: Procedure, node: str) -> None:
    reason = procedure.data.get("reason", "the command was interrupted")
    wait = Wait(None)
    while node in cluster.nodes:
        with contextlib.suppress(AgentUnavailableError):
            status = await _send(cluster, node, TrialRequest(procedure.data["canary_id"], "roll_back", reason))
            if status.state == "ended":
                await procedure.save(is_excluded=status.is_excluded)
                return
        await wait.pause()


async def _restore(cluster: ClusterClient, procedure: Procedure) -> None:
    """Make the withdrawn values pending again."""
    if withdrawn := procedure.data.get("withdrawn"):
        base = await read_config(cluster)
        merged: Mapping[str, str | None] = base.config.parameters | withdrawn
        await change_config(cluster, base, {n: v for n, v in merged.items() if v is not None}, base.config.hba)


class _Canary:
    """The state of one run."""

    def __init__(
        self, cluster: ClusterClient, procedure: Procedure, plan: CanaryPlan, observation_s: int, drain: DrainOptions
    ) -> None:
        self._cluster = cluster
        self._procedure = procedure
        self._plan = plan
        self._observation_s = observation_s
        self._drain = drain
        self.canary_id = uuid.uuid4().hex
        self.traffic = ReadTraffic(cluster, self.canary_id, plan.node)
        self.assessment = Assessment(CanaryResult.INCONCLUSIVE, "")
        self.config: ConfigChangeResult | None = None
        self._base = plan.base
        self._offsets_ms: Mapping[str, float] = {}
        self._has_restarted = False

    def build_steps(self) -> list[ProcedureStep]:
        node = self._plan.node
        names = ", ".join(self._plan.names)
        context = (self._cluster, self._procedure)
        withdrawal = f"withdraw {', '.join(self._plan.running_values)} from the cluster-wide configuration"
        withdraw = ProcedureStep("withdraw", withdrawal, self._withdraw, partial(_restore, *context))
        return [
            ProcedureStep("measure", f"measure {node} and the other standbys before the change", self._measure),
            *([withdraw] if self._plan.running_values else []),
            ProcedureStep("apply", f"change {names} on {node}", self._apply, partial(_end_trial, *context)),
            ProcedureStep("compare", f"compare {node} with the other standbys at a growing share", self._compare),
            ProcedureStep("keep", "keep the change, for all nodes", self._keep),
        ]

    async def renew_trial(self) -> None:
        async for _ in schedule.every(CANARY_PERIOD_MS / 1000):
            with contextlib.suppress(HoldfastError):
                await _send(self._cluster, self._plan.node, TrialRequest(self.canary_id, "renew"))

    async def roll_back(self, steps: list[ProcedureStep], assessment: Assessment) -> None:
        """Undo the steps. The agent is told first, because that does not depend on the DCS."""
        self.assessment = assessment
        self.traffic.set_share(0)
        with contextlib.suppress(HoldfastError):
            await _send(self._cluster, self._plan.node, TrialRequest(self.canary_id, "roll_back", assessment.reason))
        stays_withdrawn = {"withdrawn": None} if assessment.result is CanaryResult.HARMFUL else {}
        await self._procedure.save(reason=assessment.reason, **stays_withdrawn)
        await self._procedure.abort(steps)
        await self.traffic.record.withdraw()

    def advise(self) -> str:
        node = self._plan.node
        names = self._plan.names
        result = self.assessment.result
        if result is CanaryResult.PASSED:
            return ""
        parts = [f"The change was rolled back on {node}, and no other server has used it."]
        if self._procedure.data.get("is_excluded"):
            parts = [
                f"{node} still runs the new binaries, because the previous ones no longer exist, and is excluded from "
                f"reads. Install the previous version, and run `holdfast node restart {node}` and "
                f"`holdfast config policy set {node}.readable=true`; or accept the new version with only the latter."
            ]
        if NEW_BINARIES in names:
            parts.append("Every server uses the new binaries at its next start, until you revert their installation.")
        if result is CanaryResult.INCONCLUSIVE:
            parts.append("Try again under more reads or with a longer --observe, or omit --canary.")
        elif self._plan.running_values:
            parts.append("The cluster-wide configuration has the previous values again.")
        return " ".join(parts)

    async def _find_standbys(self) -> tuple[int, int] | None:
        """Return the epoch and the number of readable standbys; None if they cannot be compared now."""
        with contextlib.suppress(DcsUnavailableError):
            state = await self._cluster.read_cluster_state()
            if state is not None and state.leader is not None and state.switchover_target is None:
                standbys = await list_readable_standbys(self._cluster, state)
                if len(standbys) > 1 and self._plan.node in standbys:
                    return state.epoch, len(standbys)
        return None

    async def _measure(self) -> None:
        self.traffic.set_share(round(100 / (await self._find_standbys() or (0, 2))[1]))
        before = [await self.traffic.measure(Stage.WARM_UP) for _ in range(_PERIODS_BEFORE)]
        if not any(period.statements for period in before):
            raise ConfigurationError(
                "cannot run a canary: no proxy reports reads on the standbys. Send reads to the read-only port or with "
                "holdfast.route=auto, and check that `holdfast status` reaches the proxies; or omit --canary"
            )
        self._offsets_ms = rules.compute_offsets_ms(before)
        self.traffic.set_share(0)

    async def _withdraw(self) -> None:
        """Store the running values, so that a server that restarts meanwhile does not get the untested ones."""
        plan = self._plan
        config = self._base.config
        await self._procedure.save(withdrawn={name: config.parameters.get(name) for name in plan.running_values})
        await change_config(self._cluster, self._base, config.parameters | plan.running_values, config.hba)
        self._base = await read_config(self._cluster)

    async def _apply(self) -> None:
        plan = self._plan
        agent = self._cluster.agent_client(self._plan.node)
        request = TrialRequest(self.canary_id, "begin", ", ".join(plan.names), plan.parameters)
        await _send(self._cluster, plan.node, replace(request, includes_binaries=NEW_BINARIES in plan.names))
        await self._require_active_trial()
        status = await agent.fetch_config_status()
        # A standby keeps the primary's higher limits, so a restart would not lower them.
        if set(plan.names) & set(status.pending_restart) - set(status.pending_decreases):
            if others := sorted(set(status.pending_restart) - set(plan.names)):
                raise ConfigurationError(
                    f"cannot run a canary: restarting {plan.node} would also apply {', '.join(others)}. "
                    "Run `holdfast restart --rolling --canary` first"
                )
            await restart_node(self._cluster, plan.node, self._procedure.progress, drain=self._drain)
            self._has_restarted = True

    async def _require_active_trial(self) -> None:
        """Raise `_NotPassedError` if the agent has ended the trial, or does not respond."""
        try:
            status = await _send(self._cluster, self._plan.node, TrialRequest(self.canary_id, "renew"))
        except AgentUnavailableError as error:
            status = TrialStatus("ended", f"the agent of {self._plan.node} does not respond ({error})")
        if status.state != "active":
            result = CanaryResult.HARMFUL if status.has_crashed else CanaryResult.INCONCLUSIVE
            raise _NotPassedError(Assessment(result, status.reason))

    async def _compare(self) -> None:
        """Judge the canary. A failover discards the measurements, and the stages begin again after it."""
        deadline = time.monotonic() + CanaryTimeouts.max_suspension_ms / 1000
        while True:
            await self._require_active_trial()
            if (standbys := await self._find_standbys()) is not None:
                started_s = time.monotonic()
                assessment = await self._run_stages(standbys)
                if assessment is not None:
                    break
                deadline += min(time.monotonic() - started_s, self._observation_s)
            if time.monotonic() > deadline:
                assessment = Assessment(CanaryResult.INCONCLUSIVE, "two readable standbys were not available for long")
                break
            self.traffic.set_share(0)
            await self._procedure.report("suspended until there is a primary with two readable standbys")
            await schedule.back_off(CANARY_PERIOD_MS / 1000)
        if assessment.result is not CanaryResult.PASSED:
            raise _NotPassedError(assessment)
        self.assessment = assessment

    async def _run_stages(self, standbys: tuple[int, int]) -> Assessment | None:
        """Return the assessment, or None as soon as the result of `_find_standbys` differs from ``standbys``."""
        stages = rules.plan_stages(standbys[1], self._observation_s, has_restarted=self._has_restarted)
        periods = list[Period]()
        previous = None
        for stage, share in stages + stages[-1:] * rules.MAX_EXTENSION_S:
            self.traffic.set_share(share, is_changed=True)
            if share != previous:
                previous = share
                detail = f"{self._plan.node} gets {share} % of the standby reads"
                self._procedure.progress(detail)
                await self._procedure.update(detail=detail)
            periods.append(await self.traffic.measure(stage))
            await self._require_active_trial()
            if await self._find_standbys() != standbys:
                return None
            # The cost grows with the periods, so a long observation is assessed less often, and in a thread.
            if len(periods) < len(stages) and len(periods) % (1 + len(periods) // _PERIODS_ALWAYS_ASSESSED):
                continue
            assessment = await asyncio.to_thread(rules.assess, periods, self._offsets_ms)
            is_complete = assessment.result is CanaryResult.PASSED and len(periods) >= len(stages)
            if is_complete or assessment.result is CanaryResult.HARMFUL:
                break
        return assessment

    async def _keep(self) -> None:
        """Store the parameters, unless the configuration is no longer the one on which they were tested."""
        self.config = await change_config(self._cluster, self._base, self._plan.parameters, self._base.config.hba)
        with contextlib.suppress(HoldfastError):  # a rollback would now lead to the same parameters
            await _send(self._cluster, self._plan.node, TrialRequest(self.canary_id, "keep", self.assessment.reason))
