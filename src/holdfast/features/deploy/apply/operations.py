"""Checking and applying a declaration (docs/admin/apply.md)."""

from collections.abc import Mapping
from contextlib import AsyncExitStack
from functools import partial
from typing import Final

from holdfast.api.agent_client import AgentUnavailableError
from holdfast.api.client import ClusterClient
from holdfast.api.inventory import find_missing_extensions
from holdfast.api.procedure.runner import Procedure, open_procedure, read_procedure
from holdfast.api.procedure.types import ProcedureKind, ProcedureRecord, Progress
from holdfast.api.requests import record_audit_event, require_operator_right, send_request
from holdfast.api.worker import start_worker
from holdfast.cluster.cluster_config import (
    ConfigSnapshot,
    change_config,
    fetch_statuses,
    has_applied,
    read_config,
    wait_until_applied,
)
from holdfast.cluster.dcs_members import list_awaited_hosts
from holdfast.cluster.restart import restart_rolling
from holdfast.core.config.policy import Policy
from holdfast.core.config.removed_settings import describe_removed_settings
from holdfast.core.model.cluster_config import ClusterConfig
from holdfast.core.model.cluster_state import ClusterState, NodeOperation
from holdfast.core.model.compatibility import find_release_blocker, find_required_releases
from holdfast.core.model.errors import ConfigurationError, HoldfastError, PostgresError
from holdfast.core.model.inventory import format_names
from holdfast.features.deploy.apply import rules
from holdfast.features.deploy.apply.members import MemberChanger, list_begun_changes, wait_until_accepted
from holdfast.features.deploy.apply.objects import ObjectPlan, generate_passwords, plan_objects, read_passwords
from holdfast.features.deploy.apply.queries import ObjectManager
from holdfast.features.deploy.apply.types import (
    ApplyReport,
    Declaration,
    DeclaredMembers,
    Difference,
    MemberChange,
    ParameterType,
)
from holdfast.ha.membership import may_undo_growth
from holdfast.postgres.session import DATABASE

_PROCEDURE: Final = ProcedureRecord(ProcedureKind.APPLY, "", "the declared change", "holdfast apply FILE", None)
_ACTION: Final = "apply the file"


async def apply_declaration(
    cluster: ClusterClient,
    declaration: Declaration,
    progress: Progress,
    *,
    dry_run: bool = False,
    restart: bool = False,
) -> ApplyReport:
    """Check the whole declaration against the cluster, and then make the changes unless ``dry_run``.

    With ``restart``, a rolling restart follows if one is pending. Raises `ConfigurationError` only if nothing was
    changed. After any other `HoldfastError`, another call continues.
    """
    if declaration.name not in (None, cluster.name):
        raise ConfigurationError(
            f"name: the file describes the cluster {declaration.name}, but this is {cluster.name}: "
            "select the other cluster with --config"
        )
    passwords = read_passwords(declaration)
    if not dry_run:
        await wait_until_accepted(partial(cluster.require_serving_primary, _ACTION), progress)
    await require_operator_right(cluster)
    async with open_procedure(cluster, _PROCEDURE, progress, dry_run=dry_run) as procedure, AsyncExitStack() as stack:
        await cluster.discover()  # the previous holder of the claim may have changed the members
        run = _ApplyRun(cluster, declaration, passwords, procedure, stack)
        await run.execute(restart=restart)
        return run.report


class _ApplyRun:
    """One run. Methods named ``_check`` change nothing, and add the differences to `report`."""

    def __init__(
        self,
        cluster: ClusterClient,
        declaration: Declaration,
        passwords: Mapping[str, str],
        procedure: Procedure,
        workers: AsyncExitStack,
    ) -> None:
        self._cluster = cluster
        self._declaration = declaration
        self._passwords = passwords
        self._procedure = procedure
        self._progress = procedure.progress
        self._workers = workers
        self._managers: dict[str, ObjectManager] = {}
        self.report = ApplyReport(ignored=rules.list_ignored_keys(declaration))
        self.report.warnings += describe_removed_settings("policy", declaration.policy or {})

    async def execute(self, *, restart: bool) -> None:
        cluster = self._cluster
        self._progress("comparing the file with the cluster")
        state = await self._read_state()
        members = await self._check_members(state)
        changes_policy = await self._check_policy()
        await members.check(state, changes_policy=changes_policy)
        changes_objects = await self._check_objects(state, members)
        base = await read_config(cluster)
        config = await self._check_config(state, base)
        if restart and self.report.pending_restart and (await cluster.read_policy()).paused:
            raise HoldfastError("cannot restart while the cluster is paused: run `holdfast resume`, or omit --restart")
        if self._procedure.dry_run:
            return
        try:
            await change_config(cluster, base, config.parameters, config.hba, progress=self._progress)
            await members.add()
            if changes_policy:
                self._progress(await send_request(cluster, "/policy", self._declaration.policy or {}))
            await members.remove()
            if not self._procedure.data:  # else this file does not manage a member whose change is unfinished
                await self._procedure.finish()
            if self._declaration.parameters is not None or self._declaration.hba is not None:
                await self._wait_for_reload()
            await self._read_pending_restart()
            if restart:  # before the extensions, some of which must be preloaded
                await self._restart()
            if changes_objects:
                await self._change_objects()
        except HoldfastError as error:
            raise HoldfastError(
                f"{str(error).rstrip('.')}. The file may be partly applied: run the command again to continue"
            ) from error

    async def _read_state(self) -> ClusterState:
        state = await self._cluster.read_cluster_state()
        if state is None or state.leader is None:
            raise HoldfastError(f"cannot {_ACTION}: no primary is serving. See `holdfast status`")
        return state

    async def _open_manager(self, node: str) -> ObjectManager:
        if node not in self._managers:
            worker = await self._workers.enter_async_context(start_worker(self._cluster, node))
            self._managers[node] = await worker.open(ObjectManager, DATABASE)
        return self._managers[node]

    async def _check_members(self, state: ClusterState) -> MemberChanger:
        declared = self._declaration.members or DeclaredMembers()
        begun = list_begun_changes(self._procedure, state)
        if self._declaration.members is not None:
            awaited = await list_awaited_hosts(self._cluster)
            begun += [MemberChange(NodeOperation.ADD, name, name in state.witnesses) for name in awaited]
        changes = rules.plan_members(declared, state.data_nodes, state.witnesses, begun)
        if changes or self._declaration.policy:
            policy = await self._cluster.read_policy()
            # An addition that is undone before any commit relies on it counts as never made.
            undone = {c.node for c in changes if c.operation is NodeOperation.REMOVE and may_undo_growth(state, c.node)}
            nodes = [name for name in state.data_nodes if name not in undone]
            witnesses = [name for name in state.witnesses if name not in undone]
            rules.check_policy(policy, self._declaration.policy or {}, nodes, witnesses, changes)
            if changes and state.has_sole_copy:
                self.report.warnings += rules.check_inherited_durability(policy, self._declaration.policy or {})
        members = MemberChanger(self._cluster, self._procedure, changes)
        for change in changes:
            description = f"{change.operation.value} {change.node}"
            if change in members.removals and change.node == state.committed.leader.node:
                description += " after a switchover"
            key = "members.witnesses" if change.is_witness else "members.nodes"
            self.report.changes.append(Difference(key, description))
        return members

    async def _check_policy(self) -> bool:
        if self._declaration.policy is None:
            return False
        current = await self._cluster.read_policy()
        changes, kept = rules.compare_policy(current, self._declaration.policy)
        await self._check_releases(current, current.with_changes(self._declaration.policy))
        self.report.changes += changes
        self.report.kept += kept
        return bool(changes)

    async def _check_releases(self, current: Policy, changed: Policy) -> None:
        cluster = self._cluster
        if find_required_releases(changed) == find_required_releases(current):
            return
        reports = await cluster.fetch_required_reports(*cluster.nodes, *cluster.witnesses)
        releases = {name: "" if report is None else report.version for name, report in reports.items()}
        proxies = (*cluster.topology.proxies, *cluster.topology.sidecars)
        releases |= {f"proxy {proxy.name}": proxy.version for proxy in proxies if proxy.version}
        if blocker := find_release_blocker(current, changed, releases):
            raise HoldfastError(f"policy.{blocker}")

    async def _check_config(self, state: ClusterState, base: ConfigSnapshot) -> ClusterConfig:
        current = base.config.parameters
        declared = self._declaration.parameters or {}
        types: dict[str, ParameterType] = {}
        if any(current.get(name) != value for name, value in declared.items()):
            manager = await self._open_manager(state.committed.leader.node)
            types = await manager.read_parameter_types()
        for name, value in declared.items():
            if value is None and name not in current and types and name not in types and "." not in name:
                raise ConfigurationError(f"parameters.{name}: there is no such parameter")
        config = rules.merge_config(base.config, self._declaration, types)
        result = await change_config(self._cluster, base, config.parameters, config.hba, dry_run=True)
        self.report.changes += rules.compare_config(base.config, config)
        self.report.warnings += result.warnings
        self.report.warnings += [f"{node} could not check the configuration yet" for node in result.unchecked_nodes]
        if self._declaration.parameters is not None:
            omitted = (name for name in current if name not in declared)
            self.report.kept += [Difference(f"parameters.{name}", "its value is not in the file") for name in omitted]
        due = [n for n, kind in types.items() if kind.needs_restart and current.get(n) != config.parameters.get(n)]
        for node, status in base.nodes.items():
            if status is not None and (names := {*status.pending_restart, *(set(due) - set(status.own_parameters))}):
                self.report.pending_restart[node] = tuple(sorted(names))
        return config

    async def _check_objects(self, state: ClusterState, members: MemberChanger) -> bool:
        if not (self._declaration.roles or self._declaration.databases or self._declaration.subscription_trigger):
            return False
        manager = await self._open_manager(state.committed.leader.node)
        plan = await plan_objects(manager, self._declaration, self._passwords)
        nodes = {*state.data_nodes, *(change.node for change in members.additions if not change.is_witness)}
        for node in sorted(nodes - {change.node for change in members.removals}):
            await self._check_host(node, plan)
        self.report.changes += plan.changes
        self.report.kept += plan.kept
        return bool(plan.changes)

    async def _check_host(self, node: str, plan: ObjectPlan) -> None:
        """Refuse new extensions and locales unless a present or future node is known to have them."""
        cluster = self._cluster
        is_member = node in cluster.nodes
        if not is_member and cluster.can_start_node(node):  # it will run on the primary's host
            return
        for change in plan.databases:
            key = f"databases.{change.name}"
            try:
                if change.extensions:
                    record = (await cluster.node_records()).get(node)  # only members are in the topology
                    url = cluster.api_url(node) if record is None else record.api_url
                    agent = cluster.client_for(url, cluster.auth_headers)
                    for name in await find_missing_extensions(agent, [name for name, _ in change.extensions]):
                        raise ConfigurationError(f'{key}.extensions: {node} lacks "{name}": install it on that host')
                if change.locale is None or change.locale in ("C", "POSIX"):
                    continue
                if not is_member:
                    raise ConfigurationError(f"{key}.locale: cannot be checked on {node}: add that node first")
                if not await (await self._open_manager(node)).has_locale(change.locale):
                    raise ConfigurationError(f'{key}.locale: {node} lacks "{change.locale}": install it on that host')
            except (AgentUnavailableError, PostgresError) as error:
                raise HoldfastError(
                    f"{key}: could not check that {node} can serve the database ({error}): start or remove that node"
                ) from error

    async def _wait_for_reload(self) -> None:
        """Fail unless every running server uses the stored configuration, even if an earlier run stored it."""
        config = (await read_config(self._cluster)).config
        for node, status in (await wait_until_applied(self._cluster, config)).items():
            if status is None or status.started_at is None:
                self.report.warnings.append(f"{node} does not respond, and applies the configuration when it returns")
            elif not has_applied(status, config):
                reason = status.error or "see `holdfast config show`"
                raise HoldfastError(f"{node} still uses earlier parameters and HBA rules: {reason}")
            else:
                self.report.warnings += [
                    f"parameters.{override.name} is overridden on {node} by {override.source}"
                    for override in status.overrides
                    if override.name in (self._declaration.parameters or ())
                ]

    async def _read_pending_restart(self) -> None:
        statuses = await fetch_statuses(self._cluster)
        self.report.pending_restart = {n: s.pending_restart for n, s in statuses.items() if s and s.pending_restart}

    async def _restart(self) -> None:
        record = await read_procedure(self._cluster, ProcedureKind.RESTART)
        was_interrupted = record is not None and "started_at" not in record.data  # not a restart of all nodes
        if self.report.pending_restart or was_interrupted:
            steps = await restart_rolling(self._cluster, self._progress, only_pending=True)
            self.report.restarted = list(dict.fromkeys(step.node for step in steps))
            self.report.pending_restart = {}

    async def _change_objects(self) -> None:
        """Compare again and make the changes. Hours may have passed since the check, and the primary may be another."""
        cluster = self._cluster
        await wait_until_accepted(partial(cluster.require_serving_primary, _ACTION), self._progress)
        state = await self._read_state()
        manager = await self._open_manager(state.committed.leader.node)
        plan = await plan_objects(manager, self._declaration, self._passwords)
        if generated := generate_passwords(self._declaration, self._passwords):
            plan = await plan_objects(manager, self._declaration, {**self._passwords, **generated})
        if plan.roles:
            names = format_names([role.name for role in plan.roles])
            self._progress(f"creating or altering the roles {names}")
            await manager.change_roles(plan.roles)
            await record_audit_event(cluster, "roles.changed", names=names)
        for change in plan.databases:
            self._progress(f"{'creating' if change.is_new else 'altering'} the database {change.name}")
            await manager.change_database(change)
            await record_audit_event(cluster, "database.changed", name=change.name)
        for database in plan.missing_triggers:
            self._progress(f"installing the subscription trigger in the database {database}")
            await manager.install_subscription_trigger(database)
            await record_audit_event(cluster, "database.changed", name=database)
        if (await self._read_state()).epoch != state.epoch:  # asynchronous replication may have lost the changes
            raise HoldfastError("the primary changed while the roles and databases were being changed")
