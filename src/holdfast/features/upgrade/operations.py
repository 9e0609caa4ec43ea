"""The procedure of a major upgrade: its steps, and the functions behind ``holdfast upgrade major``."""

import asyncio
import secrets
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from holdfast.api.agent_client import AgentUnavailableError
from holdfast.api.client import ClusterClient
from holdfast.api.cluster_move import end_move, read_move
from holdfast.api.procedure.runner import Procedure, open_procedure
from holdfast.api.procedure.types import ProcedureKind, ProcedureRecord, ProcedureStep, Progress
from holdfast.api.requests import get_requester, require_operator_right
from holdfast.cluster.cluster_config import change_config, read_config
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.cluster_config import ClusterConfig
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import BackupError, ConfigurationError, HoldfastError, HostEnvironmentError
from holdfast.core.model.lsn import Lsn
from holdfast.core.pgwire.scram import ITERATIONS, derive_keys
from holdfast.features.backup.operations import create_backup
from holdfast.features.backup.settings import BackupSettings
from holdfast.features.backup.types import BackupKind
from holdfast.features.cdc.operations import read_slots
from holdfast.features.upgrade import preflight, replication, rules
from holdfast.features.upgrade.context import Upgrade
from holdfast.features.upgrade.inspection import COPY_ROLE, CopySource
from holdfast.features.upgrade.node import FirstNode
from holdfast.features.upgrade.timeouts import UpgradeCopyTimeouts
from holdfast.features.upgrade.types import UpgradePlan
from holdfast.postgres.instance import Instance
from holdfast.system.tasks import cancel_and_wait

COMMAND: Final = "holdfast upgrade major"
_RECORD: Final = ProcedureRecord(ProcedureKind.UPGRADE, "", "the major upgrade", f"{COMMAND} start", f"{COMMAND} abort")
_LAST_START_STEP: Final = "compare"
_EPOCH_MARGIN: Final = 20
"""Distance of the target's first epoch from the source's, so that an epoch still identifies one of the clusters."""
_POLL_S: Final = UpgradeCopyTimeouts.poll_interval_ms / 1000


@dataclass(frozen=True, slots=True)
class TargetHost:
    """The first host of the target, on which `start_upgrade` runs."""

    node: FirstNode
    register: Callable[[Instance, int], Awaitable[None]]
    """Makes the node's agent create a cluster on the given timeline when it next starts."""
    source_bin_dir: Path | None = None
    is_local: bool = False
    """True if all nodes of the target share this host."""


@asynccontextmanager
async def open_upgrade(source: ClusterClient, progress: Progress, *, dry_run: bool) -> AsyncIterator[Procedure]:
    """Claim the upgrade of ``source``. Raises `ProcedureConflictError`, or `HoldfastError` in a pair of regions."""
    await require_operator_right(source)
    async with open_procedure(source, _RECORD, progress, dry_run=dry_run) as procedure:
        if procedure.is_new and (state := await source.read_cluster_state()) and state.region is not None:
            raise HoldfastError(
                f"cannot upgrade: the cluster is paired with region {state.region.peer}, which could not follow the "
                "target. Run `holdfast region remove` in the primary region, and add a region after the upgrade"
            )
        try:
            yield procedure
        except OSError as error:
            raise HostEnvironmentError(f"could not use {error.filename}: {error.strerror}") from error


def read_plan(record: ProcedureRecord) -> UpgradePlan:
    """Return the stored plan. Raises `HoldfastError` if no upgrade has been started."""
    if "plan" not in record.data:
        raise HoldfastError(f"no major upgrade is in progress: begin one with `{COMMAND} start`")
    return UpgradePlan.from_json(record.data["plan"].encode())


def require_started(record: ProcedureRecord) -> None:
    """Raise `HoldfastError` unless `start_upgrade` has completed, and no abort has begun."""
    if record.is_aborting or _LAST_START_STEP not in record.done:
        command = record.abort_command if record.is_aborting else f"{COMMAND} start"
        raise HoldfastError(f"the target is not ready: run `{command}` again")


async def plan_upgrade(
    procedure: Procedure,
    source: ClusterClient,
    target: ClusterClient,
    host: TargetHost,
    target_config: str,
    *,
    allow_materialized_views: bool,
) -> None:
    """Run the preflight, and store the plan in ``procedure``. Raises `UpgradeRefusedError`."""
    node = host.node
    dry_run = procedure.dry_run
    result, server = await preflight.check_source(
        source, node, host.source_bin_dir, procedure.progress, allow_materialized_views=allow_materialized_views
    )
    node.layout.prepare()
    result.refusals += preflight.check_first_host(node, server, len(target.nodes) if host.is_local else 1)
    try:
        if not (dry_run and host.is_local):
            procedure.progress("checking the target")
            result.refusals += await preflight.check_target(source, target, server, checks_proxies=not dry_run)
        if result.refusals:
            raise preflight.UpgradeRefusedError(result.refusals)
    except BaseException:
        if not dry_run:
            with suppress(HoldfastError):  # the first error matters
                await end_move(source, source)
        raise
    if not rules.has_same_node_hba(server, node.settings.postgres.hba):
        result.notices.append(
            "the target's postgres.hba differs from the source's, and applies after the source's rules"
        )
    plan = UpgradePlan(
        secrets.token_hex(4), server.major, node.new.major, result.databases, target_config, result.omitted_parameters
    )
    title = f"the upgrade from PostgreSQL {plan.source_major} to {plan.target_major} (cluster {target.name})"
    data = {"plan": plan.to_json().decode(), "target": target.name, "notices": result.notices}
    await procedure.update(title=title, data=data)


def build_start_steps(procedure: Procedure, upgrade: Upgrade, host: TargetHost | None) -> list[ProcedureStep]:
    """Return the steps of ``start``. Without ``host``, they can only be undone, and leave the target's files."""
    builder = _TargetBuilder(procedure, upgrade, host)

    async def subscribe() -> None:
        await replication.subscribe(upgrade, Lsn.parse(procedure.data["lsn"]))

    return [
        ProcedureStep(
            "publish",
            "publish the source's tables, and block schema changes",
            partial(replication.prepare_source, upgrade),
            partial(replication.remove_replication, upgrade, upgrade.source),
        ),
        ProcedureStep("configure", "give the target the source's policy and configuration", builder.configure),
        ProcedureStep("copy", "copy the source, and run pg_upgrade on the copy", builder.copy, builder.discard),
        ProcedureStep("install", "start the target cluster, and clone its standbys", builder.install),
        ProcedureStep("subscribe", "replicate the source's changes to the target", subscribe),
        ProcedureStep("backup", "back up the target, if it has a repository", builder.back_up),
        ProcedureStep(_LAST_START_STEP, "compare the clusters' rows", partial(replication.compare_rows, upgrade)),
    ]


async def start_upgrade(procedure: Procedure, upgrade: Upgrade, host: TargetHost) -> None:
    """Build the target, or continue to, until it follows the source."""
    await procedure.run(build_start_steps(procedure, upgrade, host))
    if procedure.record.resume_command == _RECORD.resume_command:  # otherwise, a later command has run
        await procedure.wait_for_operator("the target follows the source", f"{COMMAND} cutover")


async def is_target_active(upgrade: Upgrade) -> bool:
    """Raise `HoldfastError` while that is being decided."""
    move = await read_move(upgrade.source)
    if move is not None and move.is_switching:
        raise HoldfastError("an interrupted cutover or rollback has not ended yet: wait a few seconds, or repeat it")
    return move is not None and move.active == upgrade.target.name


async def abort_upgrade(
    procedure: Procedure,
    upgrade: Upgrade,
    host: TargetHost | None,
    remove_target: Callable[[], Awaitable[None]],
    *,
    lose_slots: bool = False,
    lose_changes: bool = False,
) -> list[ProcedureStep]:
    """Remove everything that the upgrade has added to the source. Return the steps that were undone."""
    if await is_target_active(upgrade):
        raise HoldfastError(f"cannot abort while the target serves the clients: run `{COMMAND} rollback` first")
    if not lose_slots and "subscribe" in procedure.record.begun:  # before that, no change reaches the target's slots
        await _check_target_slots(upgrade)
    if not lose_changes:
        await _check_inactive_cluster(upgrade, upgrade.target)
    steps = build_start_steps(procedure, upgrade, host)
    begun = [step for step in reversed(steps) if step.undo and step.name in procedure.record.begun]
    # An interrupted rollback has not restored the command. A finish that a rollback could follow has had no effect.
    await procedure.update(abort_command=_RECORD.abort_command, point_of_no_return=None)
    if not procedure.dry_run:
        await end_move(upgrade.source, upgrade.source)
    await procedure.undo(steps, is_aborting=True)
    if not procedure.dry_run:
        await remove_target()
    await procedure.abort(())
    return begun


async def _check_inactive_cluster(upgrade: Upgrade, cluster: ClusterClient) -> None:
    """Raise if ``cluster``, which is about to be given up, may have been written to after a switch."""
    if (move := await read_move(upgrade.source)) is not None and move.generation and not move.is_final:
        await replication.require_no_own_changes(upgrade, cluster)


async def _check_target_slots(upgrade: Upgrade) -> None:
    """Raise if the end of the replication would, or might, make a consumer of the target miss changes."""
    if (move := await read_move(upgrade.source)) is None or move.is_final:  # an abort has already begun
        return
    try:
        await upgrade.target.discover()
        await read_slots(upgrade.target)
    except HoldfastError as error:
        raise HoldfastError(
            f"cannot abort: {upgrade.target.name} may have logical slots of CDC consumers ({error}). "
            "Start it and name it with --target, or use --lose-slots if it is lost"
        ) from error
    await replication.require_no_consumer_slots(upgrade, upgrade.target)


async def finish_upgrade(
    procedure: Procedure,
    upgrade: Upgrade,
    retire_source: Callable[[], None],
    *,
    lose_slots: bool = False,
    lose_changes: bool = False,
) -> list[ProcedureStep]:
    """Make the cutover final, and end the replication. Return the steps."""
    if not await is_target_active(upgrade):
        raise HoldfastError(f"cannot finish while the source serves the clients: run `{COMMAND} cutover` first")
    # Replication connections to the source's proxies still reach the source, so a consumer can create its slot there.
    if not lose_slots and (move := await read_move(upgrade.source)) is not None and not move.is_final:
        await replication.require_no_consumer_slots(upgrade, upgrade.source)
    if not lose_changes:
        await _check_inactive_cluster(upgrade, upgrade.source)
    steps = [
        ProcedureStep(
            "finalize",
            "make the cutover final",
            partial(end_move, upgrade.source, upgrade.target),
            is_irreversible=True,
        ),
        ProcedureStep(
            "unpublish",
            "end the replication to the source, and allow schema changes",
            partial(replication.remove_replication, upgrade, upgrade.target),
        ),
    ]
    await procedure.update(resume_command=f"{COMMAND} finish")
    await procedure.run(steps)
    if not procedure.dry_run:
        retire_source()
    await procedure.finish()
    return steps


class _TargetBuilder:
    """The actions that create the target cluster."""

    def __init__(self, procedure: Procedure, upgrade: Upgrade, host: TargetHost | None) -> None:
        self._procedure = procedure
        self._upgrade = upgrade
        self._optional_host = host
        self._source = upgrade.source
        self._target = upgrade.target

    @property
    def _host(self) -> TargetHost:
        assert self._optional_host is not None
        return self._optional_host

    async def configure(self) -> None:
        """Fill the target's DCS, so that its servers use the values from their first start."""
        source = self._source
        target = self._target
        async with preflight.open_primary(source) as (_, worker):
            server = await (await worker.open(CopySource, "postgres")).read_server()
        parameters, _base = await preflight.select_parameters(source, server, self._upgrade.plan.omitted_parameters)
        if self._upgrade.plan.target_major >= 18:  # previously, max_replication_slots was also this limit
            parameters.setdefault("max_active_replication_origins", server.settings["max_replication_slots"])
        hba = (await read_config(source)).config.hba
        own = self._host.node.settings.postgres
        if refusals := list(rules.check_authentication(server, own.hba, own.parameters)):  # the primary may be another
            raise preflight.UpgradeRefusedError(refusals)
        if not rules.has_same_node_hba(server, own.hba):
            hba += rules.list_node_hba(server)
        config = ClusterConfig().revise(parameters, hba, get_requester(source).author, round(time.time() * 1000))
        keys = DcsKeys(target.name)
        await target.dcs().put(keys.config, config.to_json())
        await target.dcs().put(keys.policy, rules.adapt_policy(await source.read_policy(), target.nodes).to_json())

    async def copy(self) -> None:
        """Build the upgraded data directory. An interrupted attempt is discarded."""
        upgrade = self._upgrade
        node = self._host.node
        progress = self._procedure.progress
        await node.reset()
        await self._admit_copy(is_admitted=True)
        # This one session retains the WAL and marks the LSN, so a failover in between makes the step fail.
        async with preflight.open_primary(self._source) as (name, worker):
            primary = await worker.open(CopySource, "postgres")
            server = await primary.read_server()
            password = secrets.token_hex(24)
            old = preflight.find_old_installation(node, server, self._host.source_bin_dir)
            shared, base = await preflight.select_parameters(self._source, server, upgrade.plan.omitted_parameters)
            address = (await self._source.node_records())[name]
            tls = self._source.settings.tls
            conninfo = node.store_credentials(
                address.postgres_host, address.postgres_port, password, tls.ca_file if tls else None
            )
            await primary.begin_copy(derive_keys(password, secrets.token_bytes(16), ITERATIONS).to_secret().to_stored())
            await self._follow(primary, node.copy(old, conninfo, server))
            await replication.create_slots(upgrade)
            lsn = await primary.mark_wal()
            progress(f"recovering the copy up to {lsn}")
            await self._follow(primary, node.recover(old, conninfo, lsn, base | shared))
        await self._remove_access()
        progress("running pg_upgrade")
        await node.initialize(node.new, node.new_dir, server)
        await node.convert(old, server, base | shared)
        progress("collecting planner statistics")
        async with node.run_server(node.new, node.new_dir) as copy:
            notices = await node.detach_from_source(copy, upgrade.plan.databases)
            await replication.fence_copy(upgrade, copy.build_dsn())
        await node.complete(server, base, address.epoch + _EPOCH_MARGIN)
        await self._procedure.save(lsn=str(lsn), notices=[*dict.fromkeys((*self._procedure.data["notices"], *notices))])

    async def _follow(self, primary: CopySource, work: Awaitable[None]) -> None:
        """Await ``work``, and fail if the primary or its WAL is lost, for which a standby would wait forever."""
        task = asyncio.ensure_future(work)
        try:
            while not (await asyncio.wait([task], timeout=UpgradeCopyTimeouts.follow_interval_ms / 1000))[0]:
                if (percent := await primary.follow_copy()) is not None:
                    await self._procedure.report(f"copied {percent} %")
        finally:
            if not task.done():
                await cancel_and_wait(task)
        task.result()

    async def discard(self) -> None:
        if self._optional_host is not None:
            await self._host.node.discard()
        await self._remove_access()

    async def _remove_access(self) -> None:
        async with preflight.open_primary(self._source) as (_, worker):
            await (await worker.open(CopySource, "postgres")).end_copy()
        await self._admit_copy(is_admitted=False)

    async def _admit_copy(self, *, is_admitted: bool) -> None:
        base = await read_config(self._source)
        rule = f"{'hostssl' if self._source.settings.tls else 'host'} replication {COPY_ROLE} all scram-sha-256"
        others = [other for other in base.config.hba if COPY_ROLE not in other]
        await change_config(self._source, base, base.config.parameters, [rule, *others] if is_admitted else others)

    async def install(self) -> None:
        target = self._target
        name = self._host.node.settings.node.name
        await self._host.node.install(self._host.register)
        while not await target.wait_until_healthy(_POLL_S):
            reports = await target.fetch_required_reports(*target.nodes)
            if (first := reports[name]) is not None and first.cluster_id is None:  # it has not read its new state
                with suppress(AgentUnavailableError):
                    timeout_ms = 2 * Timeouts.config_check_timeout_ms
                    await target.agent_client(name).submit("/restart-agent", {"dry_run": False}, timeout_ms)
                first = None  # until then, it reports an alarm about the unknown data directory
            waiting = [
                f"{node}: {(r.alarm or r.progress or r.status) if r else 'waiting for the agent'}"
                for node, r in (reports | {name: first}).items()
            ]
            await self._procedure.report("; ".join(waiting))
            await target.discover()

    async def back_up(self) -> None:
        if self._host.node.settings.get(BackupSettings).repository is None:
            return
        try:
            await create_backup(self._target, BackupKind.FULL, (), lambda phase, fraction: None)
        except (ConfigurationError, BackupError) as error:  # replication works, so the operator decides
            notice = f"the target has no backup; create one before the cutover: {error}"
            await self._procedure.save(notices=[*self._procedure.data["notices"], notice])
