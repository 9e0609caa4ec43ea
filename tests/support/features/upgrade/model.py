"""The two clusters of a major upgrade, with a model of the fence and the logical replication.

An application commits in each cluster whose fence is open, after every change. The model checks the invariants of
docs/internals/upgrade-second-cluster.md#the-fence each time.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest import mock

from holdfast.api.procedure.runner import Procedure
from holdfast.api.procedure.types import ProcedureKind, ProcedureRecord
from holdfast.core.model.cluster_move import ClusterMove, MoveReport
from holdfast.core.model.drain import ClientBackend
from holdfast.core.model.errors import HostEnvironmentError, PostgresError
from holdfast.core.model.lsn import Lsn
from holdfast.features.cdc.types import SLOTS_PATH, SlotsReport, SlotStatus
from holdfast.features.upgrade import cutover, operations, preflight
from holdfast.features.upgrade.comparison import Digest, Scan, TableDigest
from holdfast.features.upgrade.context import Upgrade
from holdfast.features.upgrade.objects import get_slot_name
from holdfast.features.upgrade.queries import ReplicatedDatabases
from holdfast.features.upgrade.service import FenceService
from holdfast.features.upgrade.types import DatabaseFacts, InstallationFacts, Refusal, ServerFacts, UpgradePlan
from holdfast.postgres.installation import Installation
from tests.support.procedures import interruption
from tests.support.procedures.cluster import ModelCluster

OWN_SLOT = SlotStatus(get_slot_name("app"), "app", "pgoutput", "streaming", None, Lsn(0), 0, 0, (), {})
FEED = replace(OWN_SLOT, name="feed")
PLAN = UpgradePlan("0123abcd", 15, 18, ("app", "template1"), "target.toml")
SETTINGS = {"server_version_num": "150004", "wal_level": "logical", "archive_mode": "off", "max_replication_slots": "9"}
SERVER = ServerFacts(SETTINGS, {}, "", "/old", "postgres", {}, 1000, ("app",))
START_STEPS = ("publish", "configure", "copy", "install", "subscribe", "backup", "compare")


@dataclass
class ModelServer:
    """The primary of one cluster, in the roles of `ReplicatedDatabases` and `CopySource`."""

    pair: ModelUpgrade = field(repr=False)
    facts: ServerFacts = SERVER
    database: DatabaseFacts = field(default_factory=lambda: DatabaseFacts("app"))
    wal: list[int] = field(default_factory=list)
    """The commits, including the applied ones. An index stands for an LSN."""
    sequence: int = 0
    fence: int | None = None
    """Twice the generation, plus 1 if writes are refused."""
    origin: int | None = None
    """The position of the subscription in the other cluster's WAL."""
    is_subscribed: bool = False
    is_synchronous: bool = True
    password: str | None = None
    admits_copy: bool = False
    slots: list[SlotStatus] = field(default_factory=list)
    lag_s: float = 0
    """The time that the subscription needs to reach a marker."""
    marked_s: float = 0
    refusals: list[Refusal] = field(default_factory=list)
    untrusted_code: list[Refusal] = field(default_factory=list)
    backends: list[ClientBackend] = field(default_factory=list)
    roles: dict[str, str] = field(default_factory=dict)
    recorded_roles: dict[str, str] | None = None
    tables: dict[str, str] = field(default_factory=dict)
    unprepared_tables: list[str] = field(default_factory=list)
    unreplicated_databases: list[str] = field(default_factory=list)
    large_objects: str = "1"
    recorded_large_objects: str | None = None
    scan_s: float = 0
    reaches_other: bool = True
    differing_scans: int = 0
    hooks: dict[str, Callable[[], object]] = field(default_factory=dict)
    """By the name of a method, something that happens while it runs."""

    @property
    def other(self) -> ModelServer:
        return self.pair.new if self is self.pair.old else self.pair.old

    @property
    def is_writable(self) -> bool:
        is_running = self is self.pair.old or None not in (self.fence, self.pair.target.find_state())
        return is_running and (self.fence or 0) % 2 == 0

    def _run_hook(self, name: str) -> None:
        self.hooks.get(name, lambda: None)()

    def apply_changes(self) -> None:
        if self.is_subscribed and self.origin is not None:
            self.wal += self.other.wal[self.origin :]
            self.origin = len(self.other.wal)

    async def read_server(self) -> ServerFacts:
        return self.facts

    async def read_database(self) -> DatabaseFacts:
        return self.database

    async def dump_roles(self) -> str:
        return ""

    async def dump_schema(self) -> tuple[str, list[Refusal]]:
        return "", self.untrusted_code

    async def begin_copy(self, **_: str) -> None:
        self.admits_copy = True

    async def follow_copy(self) -> int | None:
        self._run_hook("follow_copy")
        return 50

    async def mark_wal(self) -> Lsn:
        return Lsn(len(self.wal))

    async def end_copy(self) -> None:
        self.admits_copy = False

    async def find_refusals(self) -> list[Refusal]:
        return self.refusals

    async def find_untrusted_code(self) -> list[Refusal]:
        return self.untrusted_code

    async def prepare(self) -> None:
        self.fence = self.fence or 0

    async def record_template_versions(self) -> None:
        pass

    async def create_slots(self) -> Lsn:
        self.slots = self.slots or [OWN_SLOT]
        return Lsn(len(self.wal))

    async def set_password(self, password: str) -> None:
        self.password = password

    async def subscribe(self, proxies: list[tuple[str, str]], password: str, requires_tls: bool, start: Lsn) -> None:
        assert (proxies, password, requires_tls) == (
            [(self.pair.get_proxy_host(self.other), "6432")],
            self.other.password,
            False,
        )
        self.origin = start if self.origin is None else self.origin

    async def set_synchronous(self, is_synchronous: bool) -> None:
        self.is_synchronous = is_synchronous

    async def settle(self, generation: int, is_active: bool) -> None:
        if self.fence is not None and (value := 2 * generation + (not is_active)) >= self.fence:
            self.fence = value
            self.is_subscribed = not is_active and self.origin is not None
        self.pair.commit()

    async def settle_publishers(self, generation: int, is_active: bool) -> None:
        await self.check_publishers()
        await self.other.settle(generation, is_active)

    async def read_settlement(self) -> tuple[int, bool]:
        return (self.fence or 0) // 2, self.is_writable

    async def advance_idle_slots(self) -> None:
        self._run_hook("advance_idle_slots")

    async def check_publishers(self) -> None:
        if not self.reaches_other:
            raise PostgresError("no route")

    async def write_markers(self) -> dict[str, int]:
        self._run_hook("write_markers")
        self.marked_s = asyncio.get_running_loop().time()
        return {"app": len(self.wal)}

    async def wait_for_markers(self, markers: dict[str, int], timeout_ms: float) -> list[str]:
        assert self.is_subscribed
        rest_s = self.other.marked_s + self.lag_s - asyncio.get_running_loop().time()
        await asyncio.sleep(min(rest_s, timeout_ms / 1000))
        if rest_s > timeout_ms / 1000:
            return ["app"]
        self.apply_changes()
        return []

    async def list_backends(self) -> list[ClientBackend]:
        return self.backends

    async def terminate_work(self, backend: ClientBackend) -> None:
        self.backends.remove(backend)

    async def close_fence(self, generation: int, timeout_ms: int) -> dict[str, int]:
        assert self.pair.is_holding(), "clients would get errors"
        self._run_hook("close_fence")
        if (self.fence or 0) > 2 * generation + 1:
            raise PostgresError("an agent has ended the switch")
        self.fence = 2 * generation + 1
        self.marked_s = asyncio.get_running_loop().time()
        return {"app": len(self.wal)}

    async def wait_for_writers(self, timeout_ms: int) -> None:
        self._run_hook("wait_for_writers")

    async def read_sequences(self) -> dict[str, dict[str, tuple[int, bool]]]:
        return {"app": {"s": (self.sequence, True)}}

    async def write_sequences(self, generation: int, states: dict[str, dict[str, tuple[int, bool]]]) -> Lsn:
        self.sequence = states["app"]["s"][0]
        return Lsn(len(self.wal))

    async def skip_to(self, generation: int, position: Lsn) -> None:
        if self.fence != 2 * generation + 1:
            raise PostgresError("an agent has ended the switch")
        self.origin = position
        self._run_hook("skip_to")

    async def read_definitions(self, is_shared_only: bool) -> dict[str, str]:
        return self.roles if is_shared_only else self.roles | self.tables

    async def record_shared_definitions(self) -> None:
        self.recorded_roles = dict(self.roles)

    async def read_changed_definitions(self) -> dict[str, str | None]:
        recorded = self.roles if self.recorded_roles is None else self.recorded_roles
        return {name: self.roles.get(name) for name, _ in self.roles.items() ^ recorded.items()}

    async def list_unprepared_tables(self) -> list[str]:
        return self.unprepared_tables

    async def list_unreplicated_databases(self) -> list[str]:
        return self.unreplicated_databases

    async def read_large_object_versions(self) -> dict[str, str]:
        await asyncio.sleep(self.scan_s)
        return {"app": self.large_objects}

    async def record_large_object_versions(self, versions: dict[str, str]) -> None:
        self.recorded_large_objects = versions["app"]

    async def list_changed_large_objects(self) -> list[str]:
        return [] if self.recorded_large_objects in (None, self.large_objects) else ["app"]

    async def stop_at_next_marker(self, database: str) -> None:
        assert self.is_subscribed

    async def take_publisher_snapshot(self, database: str) -> int:
        return len(self.wal)

    async def take_subscriber_snapshot(self, database: str, marker: int, timeout_ms: int) -> bool:
        return 1000 * self.lag_s < timeout_ms

    async def scan_tables(self, database: str, only: list[str] | None, scan: Scan) -> dict[str, TableDigest]:
        """Lack the table ``t`` in the first ``differing_scans`` comparisons."""
        self.differing_scans -= 1
        names = ["u"] if self.differing_scans >= 0 else ["t", "u"]
        return {name: TableDigest([], {0: Digest(1)}, False) for name in names if only is None or name in only}

    async def release_snapshot(self, database: str) -> None:
        pass

    async def remove(self, keeps_fence: bool) -> None:
        self.slots = [slot for slot in self.slots if slot.name != OWN_SLOT.name]
        self.is_subscribed = False
        self.origin = self.password = None
        if not keeps_fence:
            self.fence = None if self is self.pair.old else 0


class ModelHost:
    """The first node of the target, in the role of `FirstNode`."""

    user = None

    def __init__(self, pair: ModelUpgrade, directory: Path) -> None:
        self._pair = pair
        self.new = Installation(Path("/new"), (18, 1), "setting")
        self.installed = InstallationFacts(frozenset({"work_mem"}), frozenset(), {})
        self.work_dir = self.new_dir = self.old_dir = directory / "work"
        self.layout = SimpleNamespace(data_dir=directory / "data", prepare=lambda: None)
        self.backup = SimpleNamespace(repository=None)
        postgres = SimpleNamespace(hba=(), parameters={})
        self.settings = SimpleNamespace(postgres=postgres, node=SimpleNamespace(name="n1"), get=lambda _: self.backup)
        self.has_files = False
        self.copy_s = 0.0
        self.conversion_error: Exception | None = None
        self.timeline: int | None = None

    def _check_access(self) -> None:
        assert self._pair.old.admits_copy
        assert any(rule.startswith("host replication") for rule in self._pair.source.config.hba)

    async def reset(self) -> None:
        self.has_files = True
        self._pair.new.fence = self.timeline = None

    async def discard(self) -> None:
        interruption.read()
        self.has_files = False

    def store_credentials(self, *_: object) -> str:
        return ""

    def configure(self, *_: object) -> None:
        pass

    async def initialize(self, *_: object) -> None:
        pass

    async def restore_schema(self, *_: object) -> None:
        pass

    async def inspect_installation(self, *_: object) -> InstallationFacts:
        return self.installed

    async def copy(self, *_: object) -> None:
        self._check_access()
        await asyncio.sleep(self.copy_s)

    async def recover(self, old: object, conninfo: str, lsn: Lsn, parameters: object) -> None:
        self._check_access()
        assert self._pair.old.slots, "the commits after the LSN would be lost"
        self._pair.new.wal = self._pair.old.wal[:lsn]

    async def convert(self, *_: object) -> None:
        if self.conversion_error is not None:
            raise self.conversion_error

    @contextlib.asynccontextmanager
    async def run_server(self, *_: object) -> AsyncIterator[object]:
        yield SimpleNamespace(build_dsn=lambda: "next")

    async def detach_from_source(self, *_: object) -> list[str]:
        return ["update an extension"]

    async def complete(self, source: object, parameters: object, timeline: int) -> None:
        with interruption.change("complete the copy", HostEnvironmentError):
            self.timeline = timeline

    async def install(self, register: object) -> None:
        with interruption.change("install the copy", HostEnvironmentError):
            assert self.timeline is not None
            assert self._pair.new.fence == 1, "the target would start without a fence"
            self.has_files = False
            if self._pair.target.find_state() is None:
                self._pair.target.create()


class ModelUpgrade:
    """The clusters ``main`` and ``next``, with the servers ``old`` and ``new``, and the operator's commands."""

    def __init__(self, directory: Path = Path("/nonexistent"), *, is_started: bool = True, size: int = 2) -> None:
        self.source = ModelCluster("main", size)
        self.target = ModelCluster("next", size, is_created=is_started)
        self.old = ModelServer(self)
        self.new = ModelServer(self)
        self.host = ModelHost(self, directory)
        self.commits = 0
        self.proxy: dict[str, Any] = {}
        """The fields in which the report of the source's proxy differs from that of one that follows at once."""
        self.ended: list[str] = []
        """The clusters whose processes the commands have stopped."""
        self._equip(self.source, self.old)
        self._equip(self.target, self.new)
        self.source.dcs.observers += [self.commit, self.update_proxy]
        if is_started:
            self._skip_start()

    def _equip(self, cluster: ModelCluster, server: ModelServer) -> None:
        cluster.workers = dict.fromkeys(("ReplicatedDatabases", "CopySource"), lambda *_: server)
        cluster.routes[f"GET {SLOTS_PATH}"] = lambda node, _: SlotsReport("n1", True, False, tuple(server.slots), ())
        cluster.add_proxy("p1")

    def get_proxy_host(self, server: ModelServer) -> str:
        return "p1.main" if server is self.old else "p1.next"

    def _skip_start(self) -> None:
        self.old.fence = self.old.origin = self.new.origin = 0
        self.new.fence = 1
        self.new.is_subscribed = True
        self.old.slots = [OWN_SLOT]
        self.new.slots = [OWN_SLOT]
        self.set_move(ClusterMove("main", "next", "main"))
        self.target.dcs.store(self.target.keys.cluster_move, ClusterMove("main", "next", "main").to_json())
        data = {"plan": PLAN.to_json().decode(), "notices": []}
        record = ProcedureRecord(
            ProcedureKind.UPGRADE, "", "the upgrade", "cutover", "abort", 0, START_STEPS, START_STEPS
        )
        self.source.dcs.store(self.source.keys.procedure(record.kind, ""), replace(record, data=data).to_json())

    @property
    def move(self) -> ClusterMove | None:
        raw = self.source.dcs.peek(self.source.keys.cluster_move)
        return None if raw is None else ClusterMove.from_json(raw)

    def set_move(self, move: ClusterMove) -> None:
        self.source.dcs.store(self.source.keys.cluster_move, move.to_json())
        self.update_proxy()

    def update_proxy(self) -> None:
        if (move := self.move) is not None:
            report = replace(MoveReport("p1", move.active, has_target_primary=True), **self.proxy)
            self.source.dcs.store(self.source.keys.move_reports + "p1", report.to_json())

    def is_holding(self) -> bool:
        return any(cluster.dcs.list_values(cluster.keys.holds) for cluster in (self.source, self.target))

    def commit(self) -> None:
        writable = [server for server in (self.old, self.new) if server.is_writable]
        assert len(writable) <= 1, "both clusters accept writes"
        for server in writable:
            assert server.wal == list(range(self.commits)), "a commit is lost or repeated"
            assert server.sequence == self.commits, "a sequence would repeat a value"
            server.wal.append(self.commits)
            self.commits = server.sequence = self.commits + 1

    def assert_settled(self, active: str) -> None:
        """Check that ``active`` accepts writes, and that the other cluster follows it."""
        move = self.move
        assert move is not None
        assert (move.active, move.is_switching, move.is_final) == (active, False, False)
        publisher = self.old if active == "main" else self.new
        assert (publisher.is_writable, publisher.is_subscribed) == (True, False)
        self.commit()
        publisher.other.apply_changes()
        assert publisher.other.wal == publisher.wal
        assert publisher.other.is_synchronous

    @contextlib.contextmanager
    def replace_local_access(self) -> Iterator[None]:
        """Give the models to the code that does not use a worker. A DSN is the name of a cluster."""

        def find_nothing(*_: object) -> None:
            pass

        def open_databases(dsn: str, *databases: str) -> object:
            return contextlib.nullcontext(self.old if dsn == "main" else self.new)

        with (
            mock.patch.object(ReplicatedDatabases, "open", open_databases),
            mock.patch.object(preflight, "find_old_installation", find_nothing),
        ):
            yield

    def create_fence_service(self, cluster: ModelCluster) -> FenceService:
        """Return the service of the primary's agent, which needs `replace_local_access`."""

        async def fetch(query: str) -> list[tuple[str]]:
            return [] if (self.old if cluster is self.source else self.new).origin is None else [("app",)]

        def record(kind: str, epoch: int, **detail: str) -> None:
            cluster.show(f"{kind} {detail}")

        agent = SimpleNamespace(settings=cluster.client.settings, dcs=cluster.dcs, epoch=1)
        agent.serves_writes = lambda: cluster.is_serving_primary(cluster.nodes["n1"])
        agent.event_log = SimpleNamespace(record=record)
        instance = SimpleNamespace(startup_settings=SETTINGS, build_superuser_conninfo=lambda: cluster.name)
        instance.get_session = lambda purpose: SimpleNamespace(fetch=fetch)
        return FenceService(cast(Any, agent), cast(Any, instance))

    # The commands

    def build_context(self, plan: UpgradePlan = PLAN) -> Upgrade:
        return Upgrade(plan, self.source.client, self.target.client, self.source.show)

    @contextlib.asynccontextmanager
    async def _open(self, dry_run: bool) -> AsyncIterator[tuple[Procedure, Upgrade]]:
        async with operations.open_upgrade(self.source.client, self.source.show, dry_run=dry_run) as procedure:
            yield procedure, self.build_context(operations.read_plan(procedure.record))

    async def start(self, *, dry_run: bool = False, is_local: bool = False, allows_views: bool = False) -> Procedure:
        host = operations.TargetHost(cast(Any, self.host), cast(Any, None), is_local=is_local)
        clients = self.source.client, self.target.client
        with self.replace_local_access():
            async with operations.open_upgrade(self.source.client, self.source.show, dry_run=dry_run) as procedure:
                if procedure.is_new:
                    await operations.plan_upgrade(
                        procedure, *clients, host, "target.toml", allow_materialized_views=allows_views
                    )
                context = self.build_context(operations.read_plan(procedure.record))
                await operations.start_upgrade(procedure, context, host)
        return procedure

    async def switch(self, name: str, *, dry_run: bool = False, **options: Any) -> cutover.CutoverResult | None:
        context = self.build_context()
        new = context.source if name == "main" else context.target
        if dry_run:
            await cutover.check_switch(context, new, cutover.CutoverOptions(**options))
            return None
        return await cutover.switch_clusters(context, new, cutover.CutoverOptions(**options))

    async def abort(self, *, dry_run: bool = False, **options: bool) -> list[str]:
        async def remove_target() -> None:
            self.ended.append("next")

        host = operations.TargetHost(cast(Any, self.host), cast(Any, None))
        async with self._open(dry_run) as (procedure, context):
            return [s.name for s in await operations.abort_upgrade(procedure, context, host, remove_target, **options)]

    async def finish(self, *, dry_run: bool = False, **options: bool) -> None:
        async with self._open(dry_run) as (procedure, context):
            operations.require_started(procedure.record)
            await operations.finish_upgrade(procedure, context, lambda: self.ended.append("main"), **options)
