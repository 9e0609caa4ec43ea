"""The plan that adopts one node (docs/internals/decisions/2026-12-25-adoption.md).

The primary is prepared first, then each standby. A second run on the primary enables the quorum and only then creates
the cluster state, so the agents start in a state that the failover protocol could have produced itself.
"""

from __future__ import annotations

import asyncio
import os
import secrets
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import psycopg

from holdfast.adoption import files, rules
from holdfast.adoption.queries import RunningServer, create_instance, is_superuser_password, wait_until
from holdfast.adoption.types import AdoptionRecord, Plan, ServerFacts
from holdfast.agent.persistent_state import RELEASED_FILE, IdGenerator, PersistentState, PersistentStateFile
from holdfast.config.policy import DEFAULT_POLICY, Policy
from holdfast.config.settings import NodeSettings
from holdfast.dcs.interface import ABSENT_REVISION, Dcs
from holdfast.ha.durability import compute_num_sync
from holdfast.ha.quorum import default_num_sync, is_flushed_by_quorum
from holdfast.ha.sync_standbys import CATCH_UP_BYTES
from holdfast.model.cluster_state import ClusterState, EpochPhase, LeaderConfiguration, NodeRecord, NodeState, Quorum
from holdfast.model.dcs_keys import DcsKeys
from holdfast.model.errors import HoldfastError
from holdfast.model.server_view import Upstream
from holdfast.pgwire.scram import ITERATIONS, derive_keys
from holdfast.postgres import replication
from holdfast.postgres.config import (
    BARRIER,
    DEFAULTS,
    REPLICATION_ROLE,
    SLOT_PREFIX,
    RuntimeConfig,
    get_slot_name,
    parse_settings_file,
    read_secret,
)
from holdfast.postgres.epochs import record_epoch_start
from holdfast.postgres.instance import Instance
from holdfast.postgres.poll import poll_server
from holdfast.postgres.schema import BOOTSTRAP_SQL
from holdfast.postgres.session import APPLICATION_NAME, connect, format_error
from holdfast.postgres.unexpected_promotion import record_standby
from holdfast.postgres.wal.retention import REWIND_SLOT
from holdfast.system.files import remove_durably

_START_AGENTS = "Start the agent on every host, the primary's first, and then the proxies."


async def plan_adoption(settings: NodeSettings, agent_file: Path, server: RunningServer, dcs: Dcs) -> Plan:
    """Return the remaining changes for this node, without making any. Raises `HoldfastError` and OSError."""
    facts, keys, node = await server.read_facts(), DcsKeys(settings.cluster.name), settings.node.name
    plan = Plan(node, "standby" if facts.is_standby else "primary")
    store = open_state_store(settings, server.instance)
    saved = store.current
    if (entry := await dcs.get(keys.cluster_state)) is not None:
        if saved is None or saved.cluster_id != ClusterState.from_json(entry.value).cluster_id:
            plan.refusals.append(
                f"cluster {settings.cluster.name!r} already exists in the DCS: choose another cluster.name or, if it "
                f"was released, delete the keys below {keys.prefix}"
            )
        plan.next_step = f"The adoption is complete. {_START_AGENTS}"
        return plan
    entry = await dcs.get(keys.adoption)
    record = _create_record(settings, facts) if entry is None else AdoptionRecord.from_json(entry.value)
    adoption = _NodeAdoption(settings, agent_file, server, dcs, keys, facts, record, store, plan)
    plan.refusals += [*rules.check_server(facts), *adoption.check_settings()]
    if entry is not None:
        plan.refusals += rules.check_against_record(facts, node, settings.cluster.nodes, record)
    elif facts.is_standby:
        plan.refusals.append("the primary has not been adopted yet: run `holdfast adopt` on its host first")
    if saved is not None and saved.cluster_id != record.cluster_id:
        plan.refusals.append(
            f"{settings.node.state_dir} belongs to a Holdfast cluster that the DCS does not have: check "
            "dcs.endpoints, or run `holdfast dcs rebuild`"
        )
    elif facts.is_standby:
        if saved is None:
            await adoption.plan_standby(is_checked=not plan.refusals)
        plan.next_step = f"When every standby is adopted, run `holdfast adopt` on {record.primary.node} again."
    elif saved is None:
        adoption.plan_primary(is_new=entry is None)
    else:
        await adoption.plan_completion()
    return plan


def open_state_store(settings: NodeSettings, instance: Instance) -> PersistentStateFile:
    """Load the agent's persistent state, even that of a released node. Raises `ConfigurationError`."""
    store = PersistentStateFile(settings.node.state_dir, instance.disk, settings.timeouts.stop_timeout_ms)
    if not (settings.node.state_dir / RELEASED_FILE).exists():
        store.load(settings.cluster.name)
    return store


def _create_record(settings: NodeSettings, facts: ServerFacts) -> AdoptionRecord:
    node = "the primary" if facts.is_standby else settings.node.name
    return AdoptionRecord(
        cluster_id=IdGenerator().new_cluster_id(),
        system_identifier=facts.system_identifier,
        timeline=facts.position.timeline,
        history=facts.history,
        primary=Upstream(node, settings.postgres.host, settings.postgres.port),
        nodes=settings.cluster.nodes,
        active_slots=tuple(slot.name for slot in facts.slots if slot.is_physical and slot.is_active),
    )


@dataclass(slots=True)
class _NodeAdoption:
    """The inputs of one node's plan. The ``plan_`` methods add steps; the other coroutines are those steps."""

    settings: NodeSettings
    agent_file: Path
    server: RunningServer
    dcs: Dcs
    keys: DcsKeys
    facts: ServerFacts
    record: AdoptionRecord
    store: PersistentStateFile
    plan: Plan

    @property
    def standbys(self) -> list[str]:
        return [node for node in self.record.nodes if node != self.record.primary.node]

    def check_settings(self) -> list[str]:
        """Return the reasons why the agent could not manage the server as it is running."""
        postgres, facts, reasons = self.settings.postgres, self.facts, []
        if self.plan.node not in self.settings.cluster.nodes:
            reasons.append(f"cluster.nodes does not list {self.plan.node}: list the primary and all standbys to adopt")
        if APPLICATION_NAME in facts.applications:
            reasons.append("an agent is connected to this server: start the agents only after the adoption")
        if conflicts := self.server.instance.configuration.find_conflicts(facts.command_line):
            reasons.append(
                f"the server's command line sets {', '.join(conflicts)}, which Holdfast manages: move the setting "
                "to postgresql.conf and restart the server"
            )
        password = read_secret(postgres.superuser_password_file, "postgres.superuser_password_file")
        if facts.superuser_secret is not None and not is_superuser_password(facts.superuser_secret, password):
            reasons.append(
                "role postgres has another password than postgres.superuser_password_file, and the agent would "
                "replace it: write the current password into that file on every host"
            )
        read_secret(postgres.replication_password_file, "postgres.replication_password_file")
        return reasons

    def plan_primary(self, *, is_new: bool) -> None:
        plan, facts, record = self.plan, self.facts, self.record
        slots = [*map(get_slot_name, self.standbys), REWIND_SLOT]
        plan.refusals += rules.check_primary(facts, record.nodes, len({*slots} - {s.name for s in facts.slots}))
        current = facts.get_value("synchronous_standby_names")
        names = rules.extend_standby_names(current, [str(record.get_member(node)) for node in self.standbys])
        if is_new:
            plan.add(f"record the adoption in the DCS, with timeline {record.timeline} as the epoch", self._put_record)
        plan.add(
            f"create role {REPLICATION_ROLE} and schema holdfast in database postgres, and store the password of "
            "role postgres as a SCRAM secret",
            self._create_objects,
        )
        instance = self._plan_configuration(RuntimeConfig(synchronous_names=names))
        if names != current:
            plan.overrides.append(f"synchronous_standby_names: {current!r} also lists the standbys' new names")
        plan.add(f"create replication slots {', '.join(slots)}", partial(self._prepare_replication, instance))
        self._plan_registration([])
        plan.notes.append(
            "the second run on this host makes commits wait for a quorum of the adopted standbys, and drops the "
            "slots that they used before"
        )
        plan.next_step = f"Run `holdfast adopt` on {', '.join(self.standbys)}, and then on this host again."

    async def plan_standby(self, *, is_checked: bool) -> None:
        plan, record = self.plan, self.record
        runtime = RuntimeConfig(BARRIER, record.primary, str(record.get_member(plan.node)))
        if is_checked:
            plan.refusals += await self._check_upstream(runtime)
        if slot := self.facts.get_value("primary_slot_name"):
            plan.add(f"record that replication slot {slot} is to be dropped on the primary", self._put_former_slot)
        self._plan_configuration(runtime)
        plan.overrides.append(
            f"primary_conninfo, primary_slot_name: the standby reconnects to {record.primary.node} as "
            f"{REPLICATION_ROLE}, through slot {get_slot_name(plan.node)}"
        )
        plan.add("wait until the standby streams again", self._wait_until_streaming)
        self._plan_registration(rules.find_patroni_member_slots(self.facts))

    async def plan_completion(self) -> None:
        plan, record = self.plan, self.record
        entry = await self.dcs.get(self.keys.policy)
        policy = DEFAULT_POLICY if entry is None else Policy.from_json(entry.value)
        streaming = {sender.application_name for sender in self.facts.senders if sender.is_streaming}
        plan.refusals += [
            f"{node} is not adopted, or does not stream: run `holdfast adopt` on its host"
            for node in self.standbys
            if str(record.get_member(node)) not in streaming or await self.dcs.get(self.keys.address(node)) is None
        ]
        members = frozenset(record.get_member(node) for node in self.standbys if policy.is_promotable(node))
        if not members:
            plan.refusals.append("no standby is promotable: change the policy with `holdfast policy set`")
        # An asynchronous primary needs the leader lease, so only its agent may relax the quorum.
        quorum = Quorum(members, compute_num_sync(policy, len(members)) or default_num_sync(len(members)))
        if (current := self.facts.get_value("synchronous_standby_names")) != str(quorum):
            plan.overrides.append(f"synchronous_standby_names: {current!r} becomes {str(quorum)!r}")
        plan.add("wait until the standbys have caught up, then enable the quorum", partial(self._set_quorum, quorum))
        former = {entry.value.decode() for entry in (await self.dcs.list(self.keys.adoption_slots)).entries}
        if unused := [
            s.name for s in self.facts.slots if s.name in former & {*record.active_slots} and not s.is_active
        ]:
            drop = partial(self.server.drop_unused_slots, unused)
            plan.add(f"drop replication slots {', '.join(unused)}, which the standbys no longer use", drop)
        plan.add(f"create the cluster state with epoch {record.timeline}", partial(self._create_cluster, quorum))
        plan.next_step = _START_AGENTS

    def _plan_configuration(self, runtime: RuntimeConfig) -> Instance:
        """Add the steps that hand the configuration to Holdfast; return the instance with the preserved settings."""
        plan, facts, postgres, layout = self.plan, self.facts, self.settings.postgres, self.server.instance.layout
        own = {name.lower() for name in postgres.parameters}
        added = {name: value for name, value in rules.select_parameters(facts, DEFAULTS).items() if name not in own}
        existing = rules.parse_hba(files.read_original(facts, layout, "hba_file").decode(errors="replace"))
        extra = [rule for rule in postgres.hba if "hba" in postgres.model_fields_set and rule not in existing]
        update = {"parameters": {**postgres.parameters, **added}, "hba": (*existing, *extra)}
        instance = create_instance(self.settings.model_copy(update={"postgres": postgres.model_copy(update=update)}))
        instance.configuration.peer_addresses = sorted({sender.address for sender in facts.senders if sender.address})
        managed, external = instance.configuration.render(runtime), files.get_external_files(facts, layout)
        plan.refusals += [
            f"pg_hba.conf moves into the data directory, but {rule!r} has a relative path: use an absolute one"
            for rule in (rules.find_relative_references(existing) if "hba_file" in external else ())
        ]
        plan.refusals += [
            f"{directory} is not writable: run this command as root"
            for directory in {path.parent for path in (self.agent_file.resolve(), layout.agent_dir, *external.values())}
            if not os.access(directory, os.W_OK)
        ]
        plan.overrides += rules.list_overrides(facts, dict(parse_settings_file(managed)))
        plan.overrides += [f"{name} is removed" for name in files.DROPPED_SETTINGS if facts.configured.get(name)]
        plan.overrides.append(
            f"pg_hba.conf: rules for {REPLICATION_ROLE} come first, and role postgres needs its password on the Unix "
            "socket; put it in ~postgres/.pgpass for backups and scripts that used peer or trust authentication"
        )
        plan.overrides += [f"pg_hba.conf: {rule!r} from postgres.hba is appended" for rule in extra]
        save = partial(asyncio.to_thread, files.save_originals, facts, layout, self.agent_file)
        plan.add(f"save the original configuration files in {files.get_backup_dir(layout)}", save)
        kept = "".join(f", {name} = {value!r}" for name, value in added.items())
        edit = partial(asyncio.to_thread, files.update_agent_file, self.agent_file, added, (*existing, *extra))
        plan.add(f"write to {self.agent_file}: the {len(existing)} rules of pg_hba.conf{kept}", edit)
        redirected = "".join(f"; point {path} at the data directory" for path in external.values())
        plan.add(
            f"merge the configuration files and command-line options into {layout.data_dir}/postgresql.conf"
            f"{redirected}; remove managed settings from postgresql.auto.conf; write holdfast.conf and reload",
            partial(self._apply_configuration, instance, runtime),
        )
        if (start_file := files.find_automatic_start(facts)) is not None:
            disable = partial(asyncio.to_thread, files.disable_automatic_start, start_file)
            plan.add(f"change {start_file} to manual, because the agent starts the server", disable)
        return instance

    def _plan_registration(self, obsolete_slots: list[str]) -> None:
        plan, layout = self.plan, self.server.instance.layout
        if obsolete_slots:
            drop = partial(self.server.drop_unused_slots, obsolete_slots)
            plan.add(f"drop Patroni's unused member slots {', '.join(obsolete_slots)}", drop)
        if self.facts.patroni is not None:
            remove = partial(asyncio.to_thread, files.remove_patroni_files, layout)
            plan.add(f"remove {' and '.join(files.PATRONI_FILES)} from the data directory", remove)
        plan.add(f"publish the node's address, and create its state in {self.settings.node.state_dir}", self._register)
        plan.notes += [
            f"replication slot {slot.name} is kept, but Holdfast does not advance it or copy it to other nodes"
            for slot in self.facts.slots
            if slot.name not in obsolete_slots and not slot.name.startswith(SLOT_PREFIX)
        ]

    async def _check_upstream(self, runtime: RuntimeConfig) -> list[str]:
        """Check that the standby replays this very primary's WAL, and can log in there in its new role."""
        primary, postgres = self.record.primary, self.settings.postgres

        async def has_marker() -> bool:
            return await self.server.read_schema_comment() == self.record.marker

        password = read_secret(postgres.replication_password_file, "postgres.replication_password_file")
        conninfo, _ = self.server.instance.configuration.build_upstream(runtime)
        try:
            await (await connect(conninfo, password=password, dbname="postgres")).close()
            await wait_until(
                has_marker,
                f"the standby has not replayed the adoption of {primary.node}: make sure that it follows that server "
                "and has caught up",
            )
        except psycopg.Error as error:
            return [
                f"could not connect to {primary.node} as {REPLICATION_ROLE} ({format_error(error)}): check its "
                "postgres.host, and use the same postgres.replication_password_file on every host"
            ]
        except HoldfastError as error:
            return [str(error)]
        return []

    async def _put_record(self) -> None:
        if await self.dcs.compare_and_swap(self.keys.adoption, self.record.to_json(), ABSENT_REVISION) is None:
            raise HoldfastError("another adoption of this cluster has just begun: run the command again")

    async def _put_former_slot(self) -> None:
        slot = self.facts.get_value("primary_slot_name").encode()
        await self.dcs.compare_and_swap(f"{self.keys.adoption_slots}{self.plan.node}", slot, ABSENT_REVISION)

    async def _create_objects(self) -> None:
        postgres = self.settings.postgres
        ((exists,),) = await self.server.fetch("SELECT to_regrole(%s) IS NOT NULL", (REPLICATION_ROLE,))
        statements = [] if exists else [f"CREATE ROLE {REPLICATION_ROLE} LOGIN REPLICATION"]
        for role, kind in (("postgres", "superuser"), (REPLICATION_ROLE, "replication")):
            password = read_secret(getattr(postgres, f"{kind}_password_file"), f"postgres.{kind}_password_file")
            secret = derive_keys(password, secrets.token_bytes(16), ITERATIONS).to_secret()
            statements.append(f"ALTER ROLE {role} PASSWORD '{secret.to_stored()}'")
        comment = f"COMMENT ON SCHEMA holdfast IS '{self.record.marker}'"
        await self.server.fetch("; ".join([*statements, BOOTSTRAP_SQL, comment]))

    async def _apply_configuration(self, instance: Instance, runtime: RuntimeConfig) -> None:
        def write() -> None:
            if runtime.upstream is not None:
                instance.configuration.write_passfile(instance.layout.passfile)
            files.install_configuration(self.facts, instance.layout, instance.configuration.render(runtime))
            instance.configuration.write(runtime)

        async def is_reloaded() -> bool:
            return await self.server.fetch("SELECT pg_conf_load_time()") != loaded_at

        await asyncio.to_thread(write)
        loaded_at = await self.server.fetch("SELECT pg_conf_load_time()")
        await self.server.fetch("SELECT pg_reload_conf()")
        await wait_until(is_reloaded, "PostgreSQL did not reload its configuration: see its log")

    async def _prepare_replication(self, instance: Instance) -> None:
        try:
            await replication.ensure_slots(instance, self.record.nodes)
            instance.promoting_to = self.record.timeline  # the epoch is new, although its timeline is not
            await record_epoch_start(instance, self.record.timeline)
        finally:
            await instance.close()

    async def _wait_until_streaming(self) -> None:
        async def is_streaming() -> bool:
            query = "SELECT 1 FROM pg_stat_wal_receiver WHERE status = 'streaming' AND slot_name = %s"
            return bool(await self.server.fetch(query, (get_slot_name(self.plan.node),)))

        await wait_until(is_streaming, "the standby does not stream: see its log and correct the cause")

    async def _register(self) -> None:
        settings, layout, member = self.settings, self.server.instance.layout, self.record.get_member(self.plan.node)
        address = NodeRecord(
            member, NodeState.UNRESPONSIVE, 0, settings.postgres.host, settings.postgres.port, settings.api.url
        )
        await self.dcs.put(self.keys.address(member.node), address.to_json())
        layout.set_incarnation(member.incarnation)
        if self.facts.is_standby:
            record_standby(layout)
        settings.node.state_dir.mkdir(parents=True, exist_ok=True)
        await self.store.save(
            PersistentState(settings.cluster.name, self.record.cluster_id, self.record.timeline, member.incarnation)
        )
        remove_durably(settings.node.state_dir / RELEASED_FILE)

    async def _set_quorum(self, quorum: Quorum) -> None:
        """Enable the quorum, and wait until it has flushed every commit that was acknowledged without it."""
        instance, timeout_ms = self.server.instance, self.settings.timeouts.stop_timeout_ms
        names, flush_lsn = {str(member) for member in quorum.members}, None

        async def has_caught_up() -> bool:
            senders = [s for s in await self.server.list_senders() if s.lag_bytes is not None]
            return names <= {s.application_name for s in senders if (s.lag_bytes or 0) <= CATCH_UP_BYTES}

        async def is_confirmed() -> bool:
            nonlocal flush_lsn
            poll = await poll_server(instance.get_session("poll"), timeout_ms)
            pid = instance.require_postmaster().pid
            if flush_lsn is None and instance.reload_tracker.is_applied(
                poll.conf_load_time, poll.syncrep_processes, pid
            ):
                flush_lsn = await replication.read_flush_lsn(instance)
            flushed = {r.member: r.flush_lsn for r in poll.replicas if r.flush_lsn is not None}
            return flush_lsn is not None and is_flushed_by_quorum(quorum, flushed, flush_lsn)

        await wait_until(has_caught_up, "a standby lags too far behind to confirm commits: let it catch up")
        instance.configuration.peer_addresses = sorted({s.address for s in self.facts.senders if s.address})
        await instance.adopt()
        await replication.set_quorum(instance, quorum)
        await wait_until(is_confirmed, "the standbys did not confirm the primary's WAL: see their logs")

    async def _create_cluster(self, quorum: Quorum) -> None:
        record, cluster = self.record, self.settings.cluster
        state = ClusterState(
            cluster=cluster.name,
            cluster_id=record.cluster_id,
            system_identifier=record.system_identifier,
            epoch=record.timeline,
            phase=EpochPhase.SERVING,
            candidate=None,
            voters=(*record.nodes, *cluster.witnesses),
            committed=LeaderConfiguration(record.get_member(self.plan.node), record.timeline, quorum),
            witnesses=cluster.witnesses,
        )
        if await self.dcs.compare_and_swap(self.keys.cluster_state, state.to_json(), ABSENT_REVISION) is None:
            raise HoldfastError("the cluster state was created concurrently: run the command again")
        await self.dcs.delete_prefix(self.keys.adoption)
