"""The plan that adopts one node (docs/internals/deployment.md#adoption).

The primary is prepared first, then each standby. A second run on the primary enables the quorum and only then creates
the cluster state, so the agents start in a state that the failover protocol could have produced itself.
"""

import asyncio
import os
import secrets
import time
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import psycopg
from pydantic import JsonValue

from holdfast.agent.config_service import COPY_FILE
from holdfast.agent.persistent_state import RELEASED_FILE, IdGenerator, PersistentState, PersistentStateFile
from holdfast.core.config.policy import DEFAULT_POLICY, Policy
from holdfast.core.config.settings import NodeSettings
from holdfast.core.model.cluster_config import ClusterConfig
from holdfast.core.model.cluster_state import (
    ClusterState,
    EpochPhase,
    LeaderConfiguration,
    NodeRecord,
    NodeState,
    Quorum,
)
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import HoldfastError
from holdfast.core.model.event import Event
from holdfast.core.model.server_view import Upstream
from holdfast.core.pgwire.scram import ITERATIONS, derive_keys
from holdfast.dcs.interface import ABSENT_REVISION, Dcs
from holdfast.features.adopt import files, rules
from holdfast.features.adopt.queries import (
    RunningServer,
    connect_as_standby,
    create_instance,
    drop_former_slot,
    is_listening,
    is_superuser_password,
    wait_until,
)
from holdfast.features.adopt.types import (
    ADOPTION_DCS_KEY,
    ADOPTION_SLOTS_DCS_KEY,
    AdoptionRecord,
    FormerSlot,
    Plan,
    ServerFacts,
)
from holdfast.ha.durability import compute_num_sync
from holdfast.ha.quorum import default_num_sync, is_flushed_by_quorum
from holdfast.ha.sync_standbys import CATCH_UP_BYTES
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
from holdfast.postgres.installation import require_tested_or_allowed
from holdfast.postgres.instance import Instance
from holdfast.postgres.layout import PATRONI_FILES
from holdfast.postgres.poll import poll_server
from holdfast.postgres.schema import BOOTSTRAP_SQL
from holdfast.postgres.session import APPLICATION_NAME, format_error
from holdfast.postgres.unexpected_promotion import record_standby
from holdfast.postgres.wal.retention import REWIND_SLOT
from holdfast.system.account import OsUser
from holdfast.system.file_status import path_exists
from holdfast.system.files import make_directory, remove_durably, write_durably

_START_AGENTS = (
    "Start the agent and the proxy on every host, the primary's first (omit the proxy where it is not installed): "
    "systemctl enable --now holdfast-agent holdfast-proxy"
)
_ANY_ADDRESS = ("0.0.0.0/0", "::/0")
"""The networks that the replication role may use until the last run. The primary cannot see a cascading standby."""


async def plan_adoption(settings: NodeSettings, agent_file: Path, server: RunningServer, dcs: Dcs) -> Plan:
    """Return the remaining changes for this node, without making any. Raises `HoldfastError` and OSError."""
    facts = await server.read_facts()
    keys = DcsKeys(settings.cluster.name)
    node = settings.node.name
    plan = Plan(node, "standby" if facts.is_standby else "primary")
    # The agent may run as another user than this command.
    owner = files.find_owner(settings.node.state_dir if path_exists(settings.node.state_dir) else agent_file)
    store = open_state_store(settings, server.instance, owner)
    saved = store.current
    if (entry := await dcs.get(keys.cluster_state)) is not None:
        if saved is None or saved.cluster_id != ClusterState.from_json(entry.value).cluster_id:
            plan.refusals.append(
                f"cluster {settings.cluster.name!r} already exists in the DCS: choose another cluster.name or, if it "
                f"was released, delete the keys below {keys.prefix}"
            )
        plan.next_step = f"The adoption is complete. {_START_AGENTS}"
        return plan
    entry = await dcs.get(keys.build(ADOPTION_DCS_KEY))
    record = _create_record(settings, facts) if entry is None else AdoptionRecord.from_json(entry.value)
    server.instance.configuration.configure(settings.postgres, record.config)
    adoption = _NodeAdoption(settings, agent_file, server, dcs, keys, facts, record, store, owner, plan)
    plan.refusals += [*rules.check_server(facts), *await adoption.check_settings()]
    if entry is not None:
        plan.refusals += rules.check_against_record(facts, node, settings.cluster.nodes, record)
    elif facts.is_standby:
        plan.refusals.append("the primary has not been adopted yet: run `holdfast adopt` on its host first")
    if saved is not None and saved.cluster_id != record.cluster_id:
        plan.refusals.append(
            f"{settings.node.state_dir} belongs to a Holdfast cluster that the DCS does not have: check "
            "dcs.endpoints, or run `holdfast cluster dcs rebuild`"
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


def open_state_store(settings: NodeSettings, instance: Instance, owner: OsUser | None = None) -> PersistentStateFile:
    """Load the agent's persistent state, even that of a released node. Raises `ConfigurationError`."""
    store = PersistentStateFile(settings.node.state_dir, instance.disk, settings.timeouts.stop_timeout_ms, owner)
    if not path_exists(settings.node.state_dir / RELEASED_FILE):
        store.load(settings.cluster.name)
    return store


def _create_record(settings: NodeSettings, facts: ServerFacts) -> AdoptionRecord:
    node = "the primary" if facts.is_standby else settings.node.name
    parameters = rules.select_parameters(facts, DEFAULTS)
    return AdoptionRecord(
        cluster_id=IdGenerator().new_cluster_id(),
        system_identifier=facts.system_identifier,
        timeline=facts.position.timeline,
        history=facts.history,
        primary=Upstream(node, settings.postgres.host, settings.postgres.port),
        nodes=settings.cluster.nodes,
        config=ClusterConfig().revise(parameters, (), "holdfast adopt", round(time.time() * 1000)),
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
    state_owner: OsUser | None
    plan: Plan

    @property
    def standbys(self) -> list[str]:
        return [node for node in self.record.nodes if node != self.record.primary.node]

    @property
    def sender_addresses(self) -> list[str]:
        return sorted({sender.address for sender in self.facts.senders if sender.address})

    async def check_settings(self) -> list[str]:
        """Return the reasons why the agent could not manage the server as it is. Raises `ConfigurationError`."""
        postgres = self.settings.postgres
        require_tested_or_allowed(self.server.instance.installation, postgres)
        facts = self.facts
        reasons = []
        if self.plan.node not in self.settings.cluster.nodes:
            reasons.append(f"cluster.nodes does not list {self.plan.node}: list the primary and all standbys to adopt")
        if not await is_listening(postgres.host, postgres.port):
            reasons.append(
                f"the server does not listen on postgres.host = {postgres.host!r}, so no other node could follow it: "
                "correct that setting, or change listen_addresses and restart the server"
            )
        if APPLICATION_NAME in facts.applications:
            reasons.append("an agent is connected to this server: start the agents only after the adoption")
        if conflicts := self.server.instance.configuration.find_conflicts(facts.command_line):
            reasons.append(
                f"the server's command line sets {', '.join(conflicts)}, which Holdfast manages: move the setting "
                "to postgresql.conf and restart the server"
            )
        password = read_secret(postgres.superuser_password_file, "postgres.superuser_password_file")
        stored = facts.superuser_secret
        if stored is not None and not is_superuser_password(stored.get_secret_value(), password):
            reasons.append(
                "role postgres has another password than postgres.superuser_password_file, and the agent would "
                f"replace it: write the current password into {postgres.superuser_password_file} on every host"
            )
        read_secret(postgres.replication_password_file, "postgres.replication_password_file")
        return reasons

    def plan_primary(self, *, is_new: bool) -> None:
        plan = self.plan
        facts = self.facts
        record = self.record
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
        shared = ", ".join(f"{name} = {value!r}" for name, value in record.config.parameters.items())
        plan.notes += [
            "the second run on this host makes commits wait for a quorum of the adopted standbys",
            f"the cluster-wide configuration (`holdfast config`) will begin with {shared}",
            *rules.list_client_notes(facts),
            *rules.list_content_notes(facts),
        ]
        plan.next_step = f"Run `holdfast adopt` on {', '.join(self.standbys)}, and then on this host again."

    async def plan_standby(self, *, is_checked: bool) -> None:
        plan = self.plan
        record = self.record
        runtime = RuntimeConfig(BARRIER, record.primary, str(record.get_member(plan.node)))
        if is_checked:
            plan.refusals += await self._check_upstream()
        former = await self._plan_former_slot() if is_checked else None
        self._plan_configuration(runtime)
        plan.overrides.append(
            f"primary_conninfo, primary_slot_name: the standby reconnects to {record.primary.node} as "
            f"{REPLICATION_ROLE}, through slot {get_slot_name(plan.node)}"
        )
        plan.add("wait until the standby streams again", self._wait_until_streaming)
        if former is not None:
            drop = partial(self._drop_former_slot, former)
            plan.add(f"drop the standby's former replication slot {former.name} on {former.host}:{former.port}", drop)
        self._plan_registration(rules.find_patroni_member_slots(self.facts))

    async def plan_completion(self) -> None:
        plan = self.plan
        record = self.record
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
            plan.refusals.append("no standby is promotable: change the policy with `holdfast config policy set`")
        # An asynchronous primary needs the leader lease, so only its agent may relax the quorum.
        quorum = Quorum(members, compute_num_sync(policy, len(members)) or default_num_sync(len(members)))
        if (current := self.facts.get_value("synchronous_standby_names")) != str(quorum):
            plan.overrides.append(f"synchronous_standby_names: {current!r} becomes {str(quorum)!r}")
        plan.add(f"admit {REPLICATION_ROLE} only from the local subnets and from the standbys", self._restrict_peers)
        plan.add("wait until the standbys have caught up, then enable the quorum", partial(self._set_quorum, quorum))
        plan.add(
            "store the cluster-wide configuration", partial(self.dcs.put, self.keys.config, record.config.to_json())
        )
        plan.add(f"create the cluster state with epoch {record.timeline}", partial(self._create_cluster, quorum))
        plan.next_step = _START_AGENTS

    async def _plan_former_slot(self) -> FormerSlot | None:
        """Return the slot that the standby leaves. It is stored first, because a rerun could no longer find it."""
        key = f"{self.keys.build(ADOPTION_SLOTS_DCS_KEY)}{self.plan.node}"
        name = self.facts.get_value("primary_slot_name")
        if (entry := await self.dcs.get(key)) is not None:
            return FormerSlot.from_json(entry.value)
        if self.facts.upstream is None or name in ("", get_slot_name(self.plan.node)):
            return None
        slot = FormerSlot(name, *self.facts.upstream)
        self.plan.add(
            f"record the standby's replication slot {name} in the DCS", partial(self.dcs.put, key, slot.to_json())
        )
        return slot

    def _select_own_settings(self, hba: list[str]) -> dict[str, Any]:
        """Return the values of ``[postgres]`` with which this node keeps its behavior. Parameters are additions."""
        facts = self.facts
        postgres = self.settings.postgres
        shared = self.record.config.parameters
        kept = {n: v for n, v in rules.select_parameters(facts, DEFAULTS).items() if v != shared.get(n)}
        values: dict[str, Any] = {}
        listening = tuple(address.strip() for address in facts.get_value("listen_addresses").split(","))
        if not postgres.listen_addresses and listening != (postgres.host,):
            values["listen_addresses"] = ("*",) if "*" in listening else listening
        if postgres.tls is not None:
            kept["ssl_ca_file"] = facts.get_value("ssl_ca_file") if facts.get_value("ssl") == "on" else ""
            values["require_tls"] = postgres.require_tls and "require_tls" in postgres.model_fields_set
        own = {name.lower() for name in postgres.parameters}
        extra = [rule for rule in postgres.hba if "hba" in postgres.model_fields_set and rule not in hba]
        self.plan.overrides += [f"pg_hba.conf: {rule!r} from postgres.hba is appended" for rule in extra]
        return {**values, "parameters": {n: v for n, v in kept.items() if n not in own}, "hba": (*hba, *extra)}

    def _plan_configuration(self, runtime: RuntimeConfig) -> Instance:
        """Add the steps that hand the configuration to Holdfast; return the instance with the preserved settings."""
        plan = self.plan
        facts = self.facts
        postgres = self.settings.postgres
        layout = self.server.instance.layout
        existing = rules.parse_hba(files.read_original(facts, layout, "hba_file").decode(errors="replace"))
        values = self._select_own_settings(existing)
        postgres = postgres.model_copy(update={**values, "parameters": {**postgres.parameters, **values["parameters"]}})
        instance = create_instance(self.settings.model_copy(update={"postgres": postgres}))
        instance.configuration.configure(postgres, self.record.config)
        instance.configuration.peer_addresses = self.sender_addresses if facts.is_standby else _ANY_ADDRESS
        managed = instance.configuration.render(runtime)
        external = files.get_external_files(facts, layout)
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
        plan.overrides += self._list_access_overrides(require_tls=postgres.require_tls)
        save = partial(asyncio.to_thread, files.save_originals, facts, layout, self.agent_file)
        plan.add(f"save the original configuration files in {files.get_backup_dir(layout)}", save)
        kept = "".join(f", {name} = {value!r}" for name, value in values["parameters"].items())
        kept += ", require_tls = false" if postgres.tls is not None and not postgres.require_tls else ""
        edit = partial(asyncio.to_thread, files.update_agent_file, self.agent_file, values)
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

    def _list_access_overrides(self, *, require_tls: bool) -> list[str]:
        facts = self.facts
        tls = self.settings.tls
        sources = "the local subnets and cascading standbys" if facts.is_standby else "any address until the last run"
        overrides = [
            f"pg_hba.conf: rules come first that admit {REPLICATION_ROLE}, with its password, from {sources}",
            "pg_hba.conf: on the Unix socket, role postgres uses peer authentication once the agent runs as the user "
            "postgres; otherwise it needs its password, which backups and scripts can read from ~postgres/.pgpass",
        ]
        if tls is not None:
            current = self.server.instance.layout.data_dir / facts.get_value("ssl_cert_file")
            is_same = files.is_same_certificate(current, tls.cert_file)
            overrides += rules.list_tls_overrides(facts, keeps_certificate=is_same, require_tls=require_tls)
        return overrides

    def _plan_registration(self, obsolete_slots: list[str]) -> None:
        plan = self.plan
        layout = self.server.instance.layout
        if obsolete_slots:
            drop = partial(self.server.drop_unused_slots, obsolete_slots)
            plan.add(f"drop Patroni's unused member slots {', '.join(obsolete_slots)}", drop)
        if self.facts.patroni is not None:
            remove = partial(asyncio.to_thread, files.remove_patroni_files, layout)
            plan.add(f"remove {' and '.join(PATRONI_FILES)} from the data directory", remove)
        plan.add(f"publish the node's address, and create its state in {self.settings.node.state_dir}", self._register)
        plan.notes += [
            f"replication slot {slot.name} is kept, but Holdfast does not advance it or copy it to other nodes"
            for slot in self.facts.slots
            if slot.name not in obsolete_slots and not slot.name.startswith(SLOT_PREFIX)
        ]

    async def _check_upstream(self) -> list[str]:
        """Check that the standby replays this very primary's WAL, and can log in there in its new role."""
        primary = self.record.primary

        async def has_marker() -> bool:
            return await self.server.read_schema_comment() == self.record.marker

        try:
            await (await connect_as_standby(self.server.instance, primary.host, primary.port)).close()
            await wait_until(
                has_marker,
                f"the standby has not replayed the adoption of {primary.node}: make sure that it follows that server "
                "and has caught up",
            )
        except psycopg.Error as error:
            return [
                f"could not connect to {primary.node} as {REPLICATION_ROLE} ({format_error(error)}): check its "
                "postgres.host and certificate, and use the same postgres.replication_password_file on every host"
            ]
        except HoldfastError as error:
            return [str(error)]
        return []

    async def _put_record(self) -> None:
        if (
            await self.dcs.compare_and_swap(self.keys.build(ADOPTION_DCS_KEY), self.record.to_json(), ABSENT_REVISION)
            is None
        ):
            raise HoldfastError("another adoption of this cluster has just begun: run the command again")

    async def _drop_former_slot(self, slot: FormerSlot) -> None:
        try:
            await drop_former_slot(self.server.instance, slot)
        except psycopg.Error as error:  # the upstream of a cascading standby need not be adopted
            self.plan.notes.append(
                f"could not drop replication slot {slot.name} on {slot.host}:{slot.port} ({format_error(error)}): it "
                f"retains WAL until you run SELECT pg_drop_replication_slot('{slot.name}') there"
            )

    async def _restrict_peers(self) -> None:
        """Store the addresses of the WAL senders' clients. They apply with the next reload, which sets the quorum."""
        await asyncio.to_thread(self.server.instance.configuration.write_peers, self.sender_addresses)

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
            instance.configuration.tls.install()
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

        await wait_until(is_streaming, "the standby does not stream: check primary_conninfo and its server log")

    async def _register(self) -> None:
        settings = self.settings
        layout = self.server.instance.layout
        member = self.record.get_member(self.plan.node)
        address = NodeRecord(
            member, NodeState.UNRESPONSIVE, 0, settings.postgres.host, settings.postgres.port, settings.api.url
        )
        await self.dcs.put(self.keys.address(member.node), address.to_json())
        layout.set_incarnation(member.incarnation)
        if self.facts.is_standby:
            record_standby(layout)
        make_directory(settings.node.state_dir, self.state_owner)
        write_durably(settings.node.state_dir / COPY_FILE, self.record.config.to_json(), self.state_owner)
        await self.store.save(
            PersistentState(settings.cluster.name, self.record.cluster_id, self.record.timeline, member.incarnation)
        )
        remove_durably(settings.node.state_dir / RELEASED_FILE)

    async def _set_quorum(self, quorum: Quorum) -> None:
        """Enable the quorum, and wait until it has flushed every commit that was acknowledged without it."""
        instance = self.server.instance
        timeout_ms = self.settings.timeouts.stop_timeout_ms
        names = {str(member) for member in quorum.members}
        flush_lsn = None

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
        await instance.adopt()
        await replication.set_quorum(instance, quorum)
        await wait_until(is_confirmed, "the standbys did not confirm the primary's WAL: see their logs")

    async def _create_cluster(self, quorum: Quorum) -> None:
        record = self.record
        cluster = self.settings.cluster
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
        detail: dict[str, JsonValue] = {"leader": self.plan.node, "quorum": str(quorum), "is_adopted": True}
        timestamp = self.dcs.clock.tick()
        event = Event(timestamp.ms, self.plan.node, "epoch.serving", state.epoch, None, detail, timestamp)
        await self.dcs.append_event(event)
        await self.dcs.delete_prefix(self.keys.build(ADOPTION_DCS_KEY))
