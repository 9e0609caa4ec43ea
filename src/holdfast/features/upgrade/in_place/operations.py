"""``holdfast upgrade major --in-place``. The agents do the work, and none of it depends on the command's survival."""

import asyncio
import contextlib
import shlex
import time
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Final

from holdfast.api.agent_client import AgentUnavailableError
from holdfast.api.client import ClusterClient
from holdfast.api.cluster_move import read_move
from holdfast.api.procedure.runner import Procedure, open_procedure, read_procedure
from holdfast.api.procedure.types import PlannedStep, ProcedureKind, ProcedureRecord, ProcedureStep, Progress
from holdfast.api.requests import build_requester_headers, record_audit_event, require_operator_right
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.cluster_state import ClusterState
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.drain import DEFAULT_DRAIN, SESSIONS_PATH, AffectedSessions, DrainOptions
from holdfast.core.model.errors import DcsUnavailableError, HoldfastError
from holdfast.features.backup.operations import read_summary
from holdfast.features.backup.types import JobStatus
from holdfast.features.upgrade.in_place import rules
from holdfast.features.upgrade.in_place.requests import send_upgrade_request
from holdfast.features.upgrade.in_place.types import UPGRADE_PATH, NodeUpgradeStatus, UpgradeOperation, UpgradeRequest
from holdfast.features.upgrade.local.follow_up import back_up, update_databases
from holdfast.features.upgrade.timeouts import InPlaceUpgradeTimeouts
from holdfast.system.tasks import cancel_and_wait
from holdfast.system.waiting import Wait

_TIMEOUTS: Final = InPlaceUpgradeTimeouts()
_COMMAND: Final = "holdfast upgrade major"
_RECORD: Final = ProcedureRecord(ProcedureKind.UPGRADE, "in-place", "the upgrade in place", "", f"{_COMMAND} abort")


@dataclass(slots=True)
class InPlaceResult:
    """The plan or the result of an upgrade. With ``refusals``, nothing was changed."""

    changed: bool = False
    from_version: int | None = None
    to_version: int | None = None
    estimated_downtime_s: float | None = None
    downtime_s: float | None = None
    """The time without a writable primary, if the command has watched all of it."""
    durability: str = ""
    refusals: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    steps: list[PlannedStep] = field(default_factory=list)


async def is_unfinished(cluster: ClusterClient) -> bool:
    """Return whether an upgrade in place has begun, and was neither completed nor aborted."""
    return await read_procedure(cluster, _RECORD.kind, _RECORD.name) is not None


async def upgrade_in_place(
    cluster: ClusterClient,
    major: int | None,
    bin_dir: Path | None,
    progress: Progress,
    *,
    drain: DrainOptions = DEFAULT_DRAIN,
    dry_run: bool = False,
) -> InPlaceResult:
    """Start or continue the upgrade to version ``major``, or to the programs that every node has in ``bin_dir``.

    Raises `HoldfastError`, whose message tells which version the cluster has.
    """
    await require_operator_right(cluster)
    option = f"--to {major}" if bin_dir is None else f"--bin-dir {shlex.quote(str(bin_dir))}"
    record = replace(_RECORD, resume_command=f"{_COMMAND} --in-place {option}")
    async with open_procedure(cluster, record, progress, dry_run=dry_run) as procedure:
        if record.resume_command != procedure.record.resume_command and major != procedure.data["to_version"]:
            raise HoldfastError(f"another upgrade is unfinished: run `{procedure.record.resume_command}`")
        request = UpgradeRequest(UpgradeOperation.CHECK, major, bin_dir, drain)
        return await _InPlaceUpgrade(cluster, procedure, request).run()


async def abort_in_place(cluster: ClusterClient, progress: Progress, *, dry_run: bool) -> list[ProcedureStep]:
    """Keep the old version, and return the steps that are undone. Raises `HoldfastError` after the commit."""
    await require_operator_right(cluster)
    async with open_procedure(cluster, _RECORD, progress, dry_run=dry_run) as procedure:
        if procedure.is_new:
            return []
        return await _InPlaceUpgrade(cluster, procedure, UpgradeRequest(UpgradeOperation.DISCARD)).abort()


class _InPlaceUpgrade:
    def __init__(self, cluster: ClusterClient, procedure: Procedure, request: UpgradeRequest) -> None:
        self._cluster = cluster
        self._procedure = procedure
        self._request = request
        self._result = InPlaceResult()
        self._phase: str | None = None
        self._held_since_s: float | None = None
        self._archive_gaps: tuple[str, ...] = ()

    async def run(self) -> InPlaceResult:
        procedure = self._procedure
        result = self._result
        if not (procedure.is_new or procedure.dry_run):
            await self._wait_for_outcome()
        # The check of a dry run would occupy the agents, which another command may need while it holds the clients.
        needs_check = procedure.is_new or not (procedure.dry_run or await self._is_committed())
        if needs_check and not await self._check():
            if not (result.refusals or procedure.dry_run):
                await self._clean_up()  # a forgotten upgrade, or a node that was away, has left the old files
                result.warnings += self._archive_gaps
            return result
        steps = self._build_steps()
        try:
            await procedure.run(steps)
        except HoldfastError as error:
            raise await self._explain_failure(error) from error
        # The runner would refuse an abort as soon as an irreversible step has begun, but the commit comes at its end.
        result.steps = [replace(step, is_irreversible=step.name == "convert") for step in await procedure.plan(steps)]
        result.changed = not procedure.dry_run
        result.from_version = procedure.data["from_version"]
        result.to_version = procedure.data["to_version"]
        result.estimated_downtime_s = procedure.data["estimate_s"]
        result.durability = procedure.data["durability"]
        result.warnings = [*procedure.data["notices"], *self._archive_gaps]
        if procedure.dry_run and not needs_check:
            result.warnings.append("this is the plan of the unfinished upgrade; its checks were not repeated")
        await procedure.finish()
        return result

    async def abort(self) -> list[ProcedureStep]:
        if not self._procedure.dry_run:
            await self._wait_for_outcome(abandons=True)
        if await self._is_committed():
            command = self._procedure.record.resume_command
            raise HoldfastError(f"cannot abort the upgrade: the new version is in use. Run `{command}` to complete it")
        if not self._procedure.dry_run:
            await self._discard()
        return [step for step in reversed(self._build_steps()) if step.name in self._procedure.record.begun]

    def _build_steps(self) -> list[ProcedureStep]:
        """Return the steps. The backup precedes those that need every node, so that a lost node cannot prevent it."""
        return [
            ProcedureStep("prepare", "create the new data directory", partial(self._ask_all, UpgradeOperation.PREPARE)),
            ProcedureStep(
                "convert",
                "hold the clients, run pg_upgrade, link the standbys' files, and start the new version",
                self._convert,
                is_done=self._is_committed,
            ),
            ProcedureStep(
                "databases",
                "collect statistics and update the extensions",
                partial(self._follow_up, update_databases),
                is_irreversible=True,
            ),
            ProcedureStep("backup", "take a full backup, if a repository is in use", partial(self._follow_up, back_up)),
            ProcedureStep("verify", "check that every node runs the new version", self._verify),
            ProcedureStep("cleanup", "archive the old version's last WAL, and remove its files", self._clean_up),
        ]

    # Checks

    async def _check(self) -> bool:
        """Record the plan, and return False if the upgrade is refused or not needed."""
        cluster = self._cluster
        result = self._result
        state = await self._read_state()
        reports = await cluster.fetch_required_reports(*state.voters)
        result.refusals += rules.list_blockers(state, await cluster.read_policy(), reports)
        move = await read_move(cluster)
        if move is not None and not (move.is_final and move.active == cluster.name):
            result.refusals.append(f"the cluster is part of an upgrade to cluster {move.target}: finish or abort that")
        if result.refusals:
            return False
        self._procedure.progress("checking every node, and rehearsing the upgrade on a copy of the schema")
        statuses = await self._check_nodes(state.data_nodes)
        if (primary := statuses.get(state.committed.leader.node)) is None:
            return False
        result.from_version = primary.major
        result.to_version = primary.new_major
        if len({status.new_major for status in statuses.values()}) > 1:
            result.refusals.append("the nodes have different major versions in that directory: use --to")
        if result.refusals or primary.check is None:
            return False
        estimate_s = round((primary.check.downtime_s or 0) + _TIMEOUTS.restart_s, 1)
        await self._warn(state, estimate_s)
        data = {
            "system_identifier": state.system_identifier,
            "from_version": primary.major,
            "to_version": primary.new_major,
            "estimate_s": estimate_s,
            "durability": rules.describe_durability(state),
            "notices": result.warnings,
        }
        await self._procedure.update(data=data, begun=(), done=())
        return True

    async def _check_nodes(self, nodes: Iterable[str]) -> dict[str, NodeUpgradeStatus]:
        statuses = {}
        result = self._result

        async def check(node: str) -> None:
            try:
                statuses[node] = await self._ask(node, UpgradeOperation.CHECK)
            except HoldfastError as error:
                result.refusals.append(str(error))

        await asyncio.gather(*map(check, nodes))
        for node, status in sorted(statuses.items()):
            if status.check is not None:
                result.refusals += [f"{node}: {refusal}" for refusal in status.check.refusals]
                result.warnings += [notice for notice in status.check.notices if notice not in result.warnings]
        return statuses

    async def _warn(self, state: ClusterState, estimate_s: float) -> None:
        """Report the risks while the operator can still interrupt the command."""
        report = self._result.warnings.append if self._procedure.dry_run else self._procedure.progress
        self._procedure.progress(f"the estimated downtime is {estimate_s:.0f} s")
        summaries = [await read_summary(self._cluster, number) for number in (1, 2)]
        if not any(summary is not None and summary.newest is not None for summary in summaries):
            report("Holdfast has no backup with which to return to the old version: see `holdfast backup --help`")
        default_s = Timeouts().hold_timeout_ms // 1000
        if estimate_s >= default_s:
            report(
                f"a statement fails after it has waited for the proxy's timeouts.hold_timeout_ms ({default_s} s by "
                "default): raise that above the downtime, or expect errors"
            )
        for node in state.data_nodes:
            client = self._cluster.agent_client(node)
            sessions = await client.get(SESSIONS_PATH, AffectedSessions.from_json, round(1000 * _TIMEOUTS.silence_s))
            for line in sessions.lines:
                report(f"{node}: {line}")

    # Steps

    async def _wait_for_backups(self) -> None:
        """Treat a job on the backup repository like other running work, because the upgrade would interrupt it."""
        drain = self._request.drain
        wait = Wait.fixed(drain.wait_timeout_s, poll_s=_TIMEOUTS.poll_s)
        while entries := (await self._cluster.dcs().list(DcsKeys(self._cluster.name).backup_jobs)).entries:
            job = JobStatus.from_json(entries[0].value)
            await self._procedure.report(f"waiting for the {job.kind} on {job.node}")
            if await wait.pause():
                continue
            if drain.terminate_sessions:
                return
            raise HoldfastError(f"the {job.kind} on {job.node} has not ended: try again later, or raise --wait-timeout")

    async def _convert(self) -> None:
        await self._wait_for_backups()
        state = await self._read_state()
        primary = state.committed.leader.node
        await asyncio.gather(*(self._ask(n, UpgradeOperation.CATCH_UP) for n in state.data_nodes if n != primary))
        failure = HoldfastError("the upgrade was abandoned: see `holdfast incident events`")
        self._held_since_s = None
        try:
            await self._ask(primary, UpgradeOperation.CONVERT)
        except HoldfastError as error:
            failure = error  # only the cluster state tells whether it came before the commit
            self._procedure.progress(str(error).partition("\n")[0])
        await self._wait_for_outcome()
        if not await self._is_committed():
            raise failure
        if self._held_since_s is not None:
            self._result.downtime_s = round(time.monotonic() - self._held_since_s, 1)

    async def _follow_up(self, work: Callable[[ClusterClient, Progress], Awaitable[list[str]]]) -> None:
        notices = await work(self._cluster, self._procedure.progress)
        await self._procedure.save(notices=[*self._procedure.data["notices"], *notices])

    async def _verify(self) -> None:
        wait = Wait(_TIMEOUTS.settle_s, poll_s=_TIMEOUTS.poll_s)
        while True:
            state = await self._read_state()
            reports = await self._cluster.fetch_required_reports(*state.data_nodes)
            if not (missing := rules.list_missing_nodes(state, reports)):
                return
            await self._procedure.report(f"waiting for {', '.join(missing)}")
            if not await wait.pause():
                raise HoldfastError(f"the new version does not serve on {', '.join(missing)}: see `holdfast status`")

    async def _clean_up(self) -> None:
        state = await self._read_state()
        for node in dict.fromkeys((state.committed.leader.node, *state.data_nodes)):
            status = await self._ask(node, UpgradeOperation.FINISH)
            if status.archive_gaps is not None:  # a later node may have the segment that an earlier one lacks
                self._archive_gaps = status.archive_gaps

    async def _discard(self) -> None:
        for node in self._cluster.nodes:
            # A node that is away or busy reverts by itself. Its next check removes an unused new directory.
            status = await self._fetch_status(node)
            if status is not None and not status.is_busy:
                with contextlib.suppress(HoldfastError):
                    await self._ask(node, UpgradeOperation.DISCARD)
        await self._procedure.abort(())

    async def _explain_failure(self, error: HoldfastError) -> HoldfastError:
        """Return the error with the state of the cluster, and end the procedure if the old version serves."""
        data = self._procedure.data
        hint = f"Run `{self._procedure.record.resume_command}` to continue"
        with contextlib.suppress(DcsUnavailableError):
            is_settled = await self._is_settled()
            if await self._is_committed():
                return HoldfastError(f"the upgrade to PostgreSQL {data['to_version']} is incomplete: {error}\n{hint}")
            if is_settled:
                await self._discard()
                return HoldfastError(f"could not upgrade, and PostgreSQL {data['from_version']} is serving: {error}")
        return HoldfastError(f"the outcome of the upgrade is not known yet: {error}\n{hint}")

    # The agents and the cluster state

    async def _read_state(self) -> ClusterState:
        if (state := await self._cluster.read_cluster_state()) is None:
            raise HoldfastError("etcd has no cluster state: see `holdfast status`")
        return state

    async def _is_committed(self) -> bool:
        old: str = self._procedure.data["system_identifier"]
        return (await self._read_state()).system_identifier != old

    async def _is_settled(self) -> bool:
        """Return whether a primary serves, and its agent is not about to start a conversion."""
        primary = (await self._read_state()).committed.leader.node
        status = await self._fetch_status(primary)
        return status is not None and not status.is_busy and await self._cluster.find_serving_primary() == primary

    async def _wait_for_outcome(self, *, abandons: bool = False) -> None:
        wait = Wait(_TIMEOUTS.settle_s, poll_s=_TIMEOUTS.poll_s)
        while True:
            with contextlib.suppress(DcsUnavailableError):
                if abandons:
                    await self._abandon()
                if await self._is_settled():
                    return
                if (await self._read_state()).is_converting or await self._cluster.find_serving_primary():
                    wait.restart()  # the agent's operations have their own limits
            if not await wait.pause():
                raise HoldfastError(f"no primary has served for {_TIMEOUTS.settle_s:.0f} s: see `holdfast status`")

    async def _abandon(self) -> None:
        dcs = self._cluster.dcs()
        entry = await dcs.get(DcsKeys(self._cluster.name).cluster_state)
        if entry is None or not (state := ClusterState.from_json(entry.value)).is_converting:
            return
        if await dcs.compare_and_swap(entry.key, state.abandon_upgrade().to_json(), entry.revision) is not None:
            await record_audit_event(self._cluster, "upgrade.abandoned", reason="the operator has aborted it")

    async def _fetch_status(self, node: str) -> NodeUpgradeStatus | None:
        """Return a node's status, or None without a response, and show a new phase of the conversion."""
        try:
            status = await self._cluster.agent_client(node).get(UPGRADE_PATH, NodeUpgradeStatus.from_json)
        except AgentUnavailableError:
            return None
        if status.phase not in (None, self._phase):
            self._phase = status.phase
            self._held_since_s = self._held_since_s or time.monotonic()
            self._procedure.progress(str(status.phase))
            await self._procedure.update(detail=status.phase)
        return status

    async def _ask_all(self, operation: UpgradeOperation) -> None:
        for node in self._cluster.nodes:
            await self._ask(node, operation)

    async def _ask(self, node: str, operation: UpgradeOperation) -> NodeUpgradeStatus:
        """Wait for an operation for as long as its agent responds. A lost host would never close the connection."""
        request = replace(self._request, operation=operation, estimate_s=self._procedure.data.get("estimate_s", 0.0))
        client = self._cluster.agent_client(node, build_requester_headers())
        task = asyncio.create_task(send_upgrade_request(client, node, request))
        wait = Wait(_TIMEOUTS.silence_s)
        try:
            while not (await asyncio.wait([task], timeout=_TIMEOUTS.poll_s))[0]:
                if await self._fetch_status(node) is not None:
                    wait.restart()
                elif wait.has_expired():
                    raise AgentUnavailableError(f"the agent of {node} does not respond")
            return task.result()
        finally:
            await cancel_and_wait(task)
