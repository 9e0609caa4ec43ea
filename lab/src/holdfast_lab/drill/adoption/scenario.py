"""The scenario of the adoption drills: adopt under load, fail over, release, and check every acknowledged write."""

import asyncio
import itertools
import shutil
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

import psycopg

from holdfast.api.client import ClusterClient
from holdfast.core.config.settings import parse_client_settings
from holdfast.features.cdc.operations import read_slots
from holdfast.system.tasks import cancel_and_wait
from holdfast_lab.drill.adoption.hosts import NODES, Hosts, open_hosts, wait_for
from holdfast_lab.drill.adoption.sources import HandBuiltCluster, PatroniCluster, SourceCluster
from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.results.measurement import Measurement
from holdfast_lab.drill.standalone import StandaloneOptions

_WRITE_INTERVAL_S: Final = 0.01
_HEALTHY_TIMEOUT_S: Final = 120
_SLOTS_QUERY: Final = "SELECT slot_name FROM pg_replication_slots WHERE slot_name NOT LIKE 'holdfast%' ORDER BY 1"
_ADVANCE_QUERY: Final = "SELECT end_lsn > '0/0' FROM pg_replication_slot_advance('changes', pg_current_wal_flush_lsn())"
_TIMELINE_QUERY: Final = "SELECT ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::int"


@dataclass(frozen=True, slots=True)
class AdoptionDrill:
    """Definition of a drill that starts from a cluster of type ``source``, on timeline ``timeline`` or later."""

    name: str
    title: str
    source: type[SourceCluster]
    timeline: int
    fault: str = "adoption, SIGKILL of the primary, release"
    proves: str = "Adoption and release restart no server, fail no write, and keep the configuration."
    scenarios: tuple[str, ...] = ()
    needs_hosts: bool = False

    async def execute(self, options: StandaloneOptions) -> AdoptionResult:
        return await run_adoption_drill(self, options.report)


ADOPTION_DRILLS: Final = {
    drill.name: drill
    for drill in (
        AdoptionDrill("adopt", "Adoption of a hand-built cluster with Debian's layout", HandBuiltCluster, 3),
        AdoptionDrill("adopt-patroni", "Adoption of a cluster that Patroni runs", PatroniCluster, 3),
    )
}


@dataclass(slots=True)
class AdoptionResult:
    """The result of one run, which has passed if there are no ``problems``."""

    acknowledged: int = 0
    lost: int = 0
    max_stall_ms: dict[str, int] = field(default_factory=dict)
    """The longest interval between two acknowledged writes, by phase."""
    problems: list[str] = field(default_factory=list)
    targets: list[Measurement] = field(default_factory=list)


async def run_adoption_drill(drill: AdoptionDrill, report: Callable[[str], None]) -> AdoptionResult:
    """Run a drill once. Raises `FaultInjectionError` if a step fails or times out."""
    async with open_hosts() as hosts:
        return await _Scenario(drill, hosts, report).run()


class _Writer:
    """A client that inserts consecutive numbers, and finds the primary with libpq's list of hosts."""

    def __init__(self, hosts: Hosts) -> None:
        self._hosts = hosts
        self.acknowledged: list[int] = []
        self.errors: list[str] = []
        self.max_stall_s = 0.0

    async def run(self) -> None:
        numbers = itertools.count()
        last_s = time.monotonic()
        while True:
            try:
                async with await self._hosts.connect(*NODES, user="app") as connection:
                    for number in numbers:
                        await connection.execute("INSERT INTO writes VALUES (%s)", (number,))
                        self.acknowledged.append(number)
                        previous_s = last_s
                        last_s = time.monotonic()
                        self.max_stall_s = max(self.max_stall_s, last_s - previous_s)
                        await asyncio.sleep(_WRITE_INTERVAL_S)
            except psycopg.Error as error:
                self.errors.append(str(error))
                await asyncio.sleep(_WRITE_INTERVAL_S)

    async def wait_for_writes(self) -> None:
        target = len(self.acknowledged) + 10

        async def has_written() -> bool:
            return len(self.acknowledged) >= target

        await wait_for(has_written, "further acknowledged writes")


class _Scenario:
    """State of one run."""

    def __init__(self, drill: AdoptionDrill, hosts: Hosts, report: Callable[[str], None]) -> None:
        self._drill = drill
        self._hosts = hosts
        self._report = report
        self._source = drill.source(hosts)
        self._writer = _Writer(hosts)
        self._result = AdoptionResult()
        self._agents: list[asyncio.subprocess.Process] = []
        self._primary = NODES[0]
        path = hosts.get_agent_file(NODES[0])
        self._cluster = ClusterClient(parse_client_settings(path.read_text(), path))

    def _expect(self, subject: str, actual: object, expected: object) -> None:
        if actual != expected:
            self._result.problems.append(f"{subject}: {actual}, expected {expected}")

    async def run(self) -> AdoptionResult:
        hosts = self._hosts
        self._report("creating the cluster to adopt")
        await self._source.start()
        for role in self._source.logins:
            encryption = f"SET password_encryption = '{'md5' if role == 'legacy' else 'scram-sha-256'}'"
            await hosts.fetch(self._primary, f"{encryption}; CREATE ROLE {role} LOGIN PASSWORD '{hosts.password}'")
        await hosts.fetch(self._primary, "CREATE TABLE writes (id int PRIMARY KEY); ALTER TABLE writes OWNER TO app")
        load = asyncio.create_task(self._writer.run())
        try:
            await self._writer.wait_for_writes()
            for phase, perform in (
                ("adoption", self._adopt),
                ("failover", self._fail_over),
                ("release", self._release),
            ):
                pids = {node: hosts.read_postmaster_pid(node) for node in NODES}
                self._writer.errors = []
                self._writer.max_stall_s = 0.0
                await perform()
                await self._writer.wait_for_writes()
                self._result.max_stall_ms[phase] = stall_ms = round(self._writer.max_stall_s * 1000)
                self._report(f"{phase} complete; longest pause between writes: {stall_ms} ms")
                if phase != "failover":  # no dry run announces a restart
                    restarted = {node for node, pid in pids.items() if hosts.read_postmaster_pid(node) != pid}
                    expected = await self._list_slot_restarts() if phase == "adoption" else set()
                    self._expect(f"servers that restarted during the {phase}", restarted, expected)
                    self._expect(f"client errors during the {phase}", self._writer.errors, [])
                await self._check_settings(phase)
            await self._restart_without_holdfast()
        finally:
            await cancel_and_wait(load)
            await self._cluster.close()
        await self._check_writes()
        return self._result

    async def _adopt(self) -> None:
        hosts = self._hosts
        primary = self._primary
        self._result.problems += await self._source.stop_manager()
        await hosts.fetch(primary, "SELECT pg_create_physical_replication_slot('backup', true)")
        await hosts.fetch(primary, "SELECT pg_create_logical_replication_slot('changes', 'pgoutput')")
        (timeline,) = await hosts.fetch(primary, _TIMELINE_QUERY)
        self._expect("timeline to adopt", min(timeline, self._drill.timeline), self._drill.timeline)
        for node in NODES:
            self._report(f"adopting {node}: a dry run, an interrupted run and a complete run")
            before = self._read_configuration(node)
            plan = await hosts.run_command(node, "adopt", "--dry-run")
            self._expect("announced restart", plan["restart"], False)
            if node == primary:
                self._expect(
                    "not announced", [text for text in self._source.announcements if text not in str(plan)], []
                )
            self._expect(f"the dry run changed files of {node}", self._read_configuration(node) != before, False)
            await self._interrupt_adoption(node)
            # If the signal came too late, the primary's next run is its second, which the standbys must precede.
            await hosts.run_command(node, "adopt", may_refuse=node == primary)
            await self._writer.wait_for_writes()
        await hosts.run_command(primary, "adopt")
        owners = {path.stat().st_uid for path in hosts.root.glob("*/state/*")}
        self._expect("owners of the agents' state", owners, {hosts.get_agent_file(primary).stat().st_uid})
        self._report("starting the agents")
        for node in NODES:
            command = (*hosts.holdfast, "run", "agent", "--config", hosts.get_agent_file(node))
            self._agents.append(await hosts.spawn(f"agent-{node}.log", command))
        await self._wait_until_healthy()
        state = await self._cluster.read_cluster_state()
        self._expect("epoch after the adoption", state and state.epoch, timeline)
        self._expect("slots of other users", await hosts.fetch(primary, _SLOTS_QUERY), ["backup", "changes"])
        await self._wait_for_slot_copies()
        for node in NODES[1:]:
            self._expect(f"slots of other users on {node}", await hosts.fetch(node, _SLOTS_QUERY), ["changes"])
        await self._use_holdfast()

    async def _wait_for_slot_copies(self) -> None:
        """Advance the logical slot, as its consumer would, until both standbys have it."""

        async def is_copied() -> bool:
            await self._hosts.fetch(self._primary, _ADVANCE_QUERY)
            return not (await read_slots(self._cluster)).list_not_ready()

        await wait_for(is_copied, "the standbys to copy the logical slot")
        await self._wait_until_healthy()

    async def _list_slot_restarts(self) -> set[str]:
        """Return the standbys that restarted to load the logical slot, as they must before PostgreSQL 16."""
        return {event.source for event in await self._cluster.events() if event.kind == "slots.restart"}

    async def _use_holdfast(self) -> None:
        """Change parameters that the adoption preserved, advance the logical slot, and log in through a proxy."""
        hosts = self._hosts
        values = {"work_mem": "9MB", "max_wal_size": "640MB"}
        self._report("changing the configuration, and logging in through a proxy")
        directory = hosts.get_agent_file(NODES[0]).parent
        hosts.edit_settings(directory / "proxy.toml", proxy=self._source.proxy_settings)
        command = (*hosts.holdfast, "run", "proxy", "--config", directory / "proxy.toml")
        proxy = await hosts.spawn("proxy.log", command)
        await hosts.run_command(self._primary, "config", "set", *map("=".join, values.items()))
        self._source.settings |= values
        self._expect("the logical slot advances", await hosts.fetch(self._primary, _ADVANCE_QUERY), [True])
        options = {"port": hosts.proxy_port, "sslmode": "verify-full", "sslrootcert": directory / "ca.crt"}

        async def can_query() -> bool:
            if proxy.returncode is not None:
                raise FaultInjectionError(f"the proxy has exited: {(hosts.root / 'proxy.log').read_text()}")
            async with await hosts.connect(NODES[0], user="app", **options) as connection:
                return bool((await connection.execute("SELECT 1 FROM writes LIMIT 1")).rowcount)

        await wait_for(can_query, "a login through the proxy")
        for role, login in self._source.logins.items():
            async with await hosts.connect(NODES[0], user=role, **login | options) as connection:
                cursor = await connection.execute("SELECT session_user::text")
                self._expect("the role of a login through the proxy", await cursor.fetchone(), (role,))
        proxy.terminate()
        await proxy.wait()

    def _read_configuration(self, node: str) -> dict[str, bytes]:
        home = self._hosts.root / node
        patterns = ("holdfast/*", "**/*.conf", "state/*")
        return {str(path): path.read_bytes() for pattern in patterns for path in home.glob(pattern)}

    async def _interrupt_adoption(self, node: str) -> None:
        process = await self._hosts.start_command(node, "adopt")
        assert process.stdout is not None
        async for line in process.stdout:
            if b"holdfast.conf and reload" in line:
                process.terminate()
                break
        await process.communicate()

    async def _wait_until_healthy(self) -> None:
        await self._cluster.discover()
        if not await self._cluster.wait_until_healthy(_HEALTHY_TIMEOUT_S):
            raise FaultInjectionError(f"the cluster was not healthy within {_HEALTHY_TIMEOUT_S} s")

    async def _fail_over(self) -> None:
        self._report(f"killing PostgreSQL on {self._primary}")
        self._hosts.kill_postgres(self._primary)

        async def has_new_primary() -> bool:
            return await self._cluster.find_serving_primary() not in (None, self._primary)

        await wait_for(has_new_primary, "a new primary")
        await self._wait_until_healthy()
        former = self._primary
        self._primary = await self._cluster.find_serving_primary() or self._primary
        self._report(f"cloning {former} again, which needs the configuration in the primary's data directory")
        await self._hosts.run_command(self._primary, "node", "reinit", former)
        await self._wait_until_healthy()
        await self._wait_for_slot_copies()

    async def _release(self) -> None:
        hosts = self._hosts
        self._report("pausing the cluster, stopping the agents and releasing the nodes")
        refused = await hosts.run_command(self._primary, "cluster", "release", may_refuse=True)
        self._expect("release while the agents are active", refused["done"], False)
        await hosts.run_command(self._primary, "pause")

        async def is_paused() -> bool:
            reports = await self._cluster.fetch_reports()
            return all(report is not None and report.goal_state == "paused" for report in reports.values())

        await wait_for(is_paused, "the agents to pause")
        for agent in self._agents:
            agent.terminate()
        await asyncio.gather(*(agent.wait() for agent in self._agents))
        for node in sorted(NODES, key=lambda name: name != self._primary):
            await hosts.run_command(node, "cluster", "release")
        agent = await hosts.start_command(self._primary, "run", "agent")
        self._expect("the agent refuses to start", b"was released" in (await agent.communicate())[1], True)
        await hosts.wait_for_standbys(self._primary)
        for node in NODES:
            has_slot = "changes" in await hosts.fetch(node, _SLOTS_QUERY)
            self._expect(f"{node} has the logical slot after the release", has_slot, node == self._primary)

    async def _restart_without_holdfast(self) -> None:
        """Check that commits need no standby, and that all servers start and replicate without Holdfast's files."""
        hosts = self._hosts
        standbys = [node for node in NODES if node != self._primary]
        self._report("deleting Holdfast's files, and restarting the servers with their own tools")
        for node in standbys:
            await self._source.stop_server(node)
        await self._writer.wait_for_writes()
        await self._source.stop_server(self._primary)
        for node, name in itertools.product(NODES, ("data.holdfast", "state", "holdfast")):
            shutil.rmtree(hosts.root / node / name)
        for node in (self._primary, *standbys):
            await self._source.start_server(node)
            await (await hosts.connect(node, host=hosts.root / node, password=None)).close()  # by the original rule
        await self._writer.wait_for_writes()
        await hosts.wait_for_standbys(self._primary)
        await self._check_settings("restart")

    async def _check_settings(self, phase: str) -> None:
        hosts = self._hosts
        for node, (name, value) in itertools.product(NODES, self._source.settings.items()):
            self._expect(f"{name} on {node} after the {phase}", await hosts.fetch(node, f"SHOW {name}"), [value])
        for node in NODES:
            rule = await hosts.fetch(
                node,
                "SELECT auth_method FROM pg_hba_file_rules WHERE type <> 'local' ORDER BY line_number DESC LIMIT 1",
            )
            self._expect(f"last HBA rule on {node} after the {phase}", rule, ["reject"])
        for node, (role, options) in itertools.product(NODES, self._source.logins.items()):
            try:
                await (await hosts.connect(node, user=role, **options)).close()
            except psycopg.OperationalError as error:
                self._result.problems.append(f"login of {role} on {node} after the {phase}: {error}")
        (segment,) = await hosts.fetch(self._primary, "SELECT pg_walfile_name(pg_switch_wal() - 1)")
        await wait_for(
            lambda: asyncio.to_thread((hosts.root / "archive" / segment).exists), f"{segment} in the archive"
        )

    async def _check_writes(self) -> None:
        acknowledged = set(self._writer.acknowledged)
        lost = set[int]()
        (lsn,) = await self._hosts.fetch(self._primary, "SELECT pg_current_wal_flush_lsn()::text")
        for node in NODES:
            query = f"SELECT NOT pg_is_in_recovery() OR pg_last_wal_replay_lsn() >= '{lsn}'"
            await self._hosts.wait_for_rows(node, query, [True])
            lost |= acknowledged - set(await self._hosts.fetch(node, "SELECT id FROM writes"))
        self._result.acknowledged = len(acknowledged)
        self._result.lost = len(lost)
        self._expect("acknowledged writes that a node lacks", len(lost), 0)
