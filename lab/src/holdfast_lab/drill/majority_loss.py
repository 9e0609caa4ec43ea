"""The drill ``majority-loss``, which follows docs/runbooks/majority-loss.md and then breaks its first premise."""

import asyncio
import shutil
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Final

import psycopg

from holdfast.accounting.loss_proof import remove_duplicates
from holdfast.api.agent_client import AgentUnavailableError
from holdfast.core.model.errors import DcsUnavailableError, HoldfastError
from holdfast.dcs.etcd_members import EtcdMembers, find_endpoints
from holdfast_lab.drill.hosts.cluster import WRITE_PORT, HostCluster, host_cluster
from holdfast_lab.drill.hosts.probes import fetch, wait_until
from holdfast_lab.drill.results.measurement import Measurement
from holdfast_lab.drill.standalone import DrillDefinition, StandaloneOptions
from holdfast_lab.sandbox.connection import connect
from holdfast_lab.timeouts import DrillTimeouts

_OLD_HOSTS = ("n1", "n2")
_SURVIVOR = "n3"
_NEW_HOSTS = ("n4", "n5")
_WRITES_PER_STEP = 50
_MAX_FENCING_S = 10.0
_TIMEOUT_S = DrillTimeouts().recovery_timeout_s


@dataclass(slots=True)
class MajorityLossResult:
    """The result of one run. ``lost`` counts the writes that are neither on the primary nor among the ``listed``."""

    acknowledged: int = 0
    lost: int = 0
    listed: int = 0
    failover_s: float = 0.0
    """Time from the start of the command until a write was acknowledged."""
    fencing_s: float = 0.0
    """Time from the end of the partition until the old hosts' servers had stopped."""
    problems: list[str] = field(default_factory=list)
    targets: list[Measurement] = field(default_factory=list)


async def list_dcs_members(cluster: HostCluster) -> list[str]:
    """Return the sorted names of etcd's voting members. Raises `DcsUnavailableError`."""
    async with aclosing(EtcdMembers(cluster.settings.dcs)) as client:
        return sorted(member.name for member in await client.list() if not member.is_learner)


class _MajorityLoss:
    """The steps of one run. Each raises `HoldfastError` if the next one cannot follow."""

    def __init__(self, cluster: HostCluster, report: Callable[[str], None]) -> None:
        self._cluster = cluster
        self._report = report
        self.result = MajorityLossResult()
        self._kept: dict[int, int] = {}
        """The XID of each row that must survive."""
        self._divergent: dict[int, int] = {}
        """The XID of each row that only the old hosts have."""

    async def lose_hosts(self) -> None:
        cluster = self._cluster
        await fetch(cluster.write_dsn, "CREATE TABLE writes (id int PRIMARY KEY); CREATE TABLE probes ()")
        self._kept |= await self._write("n1")

        async def is_replicated() -> bool:
            return await cluster.sql("SELECT count(*) FROM writes", _SURVIVOR) == [(len(self._kept),)]

        async def has_left_quorum() -> bool:
            state = await cluster.read_cluster_state()
            return state is not None and all(member.node != _SURVIVOR for member in state.committed.quorum.members)

        await self._wait(f"{_SURVIVOR} has the first writes", is_replicated)
        cluster.hosts[_SURVIVOR].disconnect()
        await self._wait(f"the disconnected {_SURVIVOR} has left the quorum", has_left_quorum)
        self._divergent |= await self._write("n1")
        self._report(f"power loss of {' and '.join(_OLD_HOSTS)}")
        await asyncio.gather(*(asyncio.to_thread(cluster.hosts[name].power_off) for name in _OLD_HOSTS))
        cluster.hosts[_SURVIVOR].restore_network()

    async def force_failover(self) -> None:
        started_at = time.monotonic()
        self._report(await asyncio.to_thread(self._cluster.hosts[_SURVIVOR].run, "holdfast failover --force --yes"))
        await self._wait_for_writes(_SURVIVOR)
        self.result.failover_s = round(time.monotonic() - started_at, 1)
        self._kept |= await self._write(_SURVIVOR)

    async def rebuild(self) -> None:
        for name in _NEW_HOSTS:
            host = await asyncio.to_thread(self._cluster.add_host, name)
            await asyncio.to_thread(host.run, f"{name}/install.sh")
        for name in _NEW_HOSTS:
            await self._add_node(name)
        for name in _OLD_HOSTS:
            await self._run_command("node", "remove", name)
        await self._check_cluster([_SURVIVOR, *_NEW_HOSTS])
        self._kept |= await self._write("n4")

    async def return_old_hosts(self) -> None:
        cluster = self._cluster
        self._report("the old hosts boot, and at first reach only each other")
        await self._change_routes("add")
        await asyncio.gather(*(asyncio.to_thread(cluster.hosts[name].power_on) for name in _OLD_HOSTS))
        self._divergent |= await self._write("n2")
        await self._change_routes("del")
        started_at = time.monotonic()

        async def are_stopped() -> bool:
            return all(cluster.postmaster(name) is None for name in _OLD_HOSTS)

        await self._wait("the old hosts, which now reach the others, are fenced", are_stopped)
        self.result.fencing_s = round(time.monotonic() - started_at, 1)
        if self.result.fencing_s > _MAX_FENCING_S:
            self.result.problems.append(f"fencing took {self.result.fencing_s} s; the limit is {_MAX_FENCING_S:g} s")
        for name in _OLD_HOSTS:
            self._kept |= await self._write(name)
        for name in _OLD_HOSTS:
            await self._add_node(name)
        await self._check_cluster([*_OLD_HOSTS, _SURVIVOR, *_NEW_HOSTS])

    async def check_writes(self) -> None:
        cluster = self._cluster
        result = self.result
        missing: set[int] = set()
        for node in cluster.nodes:
            present = {row for (row,) in await cluster.sql("SELECT id FROM writes", node)}
            missing |= self._kept.keys() - present
            if wrong := present ^ self._kept.keys():
                result.problems.append(f"{len(wrong)} rows are missing or divergent on {node}")
        reports = [report for name in _OLD_HOSTS for report in await cluster.agent_client(name).fetch_lost_reports()]
        listed = Counter(t.xid for report in remove_duplicates(reports) for t in report.client_transactions)
        unlisted = (Counter(self._divergent.values()) - listed).total()
        if unlisted:
            result.problems.append(f"{unlisted} transactions of the old hosts are not listed")
        result.listed = len(self._divergent) - unlisted
        result.lost = len(missing) + unlisted
        self._report(f"{result.listed} of {len(self._divergent)} writes that only the old hosts had are listed")

    async def _check_cluster(self, names: list[str]) -> None:
        cluster = self._cluster
        await cluster.use_dcs_endpoints(await find_endpoints(cluster.settings.dcs))
        await cluster.discover()
        await self._wait("the cluster is healthy and synchronous", lambda: cluster.wait_until_healthy(0))
        members = await list_dcs_members(cluster)
        if members != names or sorted(cluster.nodes) != names:
            raise HoldfastError(f"expected the hosts {names}, but the nodes are {cluster.nodes} and etcd has {members}")
        if await cluster.find_serving_primary() != _SURVIVOR:
            raise HoldfastError(f"{_SURVIVOR} is no longer the primary")

    async def _change_routes(self, verb: str) -> None:
        hosts = self._cluster.hosts
        script = "\n".join(f"ip route {verb} blackhole {hosts[name].address}" for name in _OLD_HOSTS)
        await asyncio.gather(*(asyncio.to_thread(hosts[name].run, script) for name in (_SURVIVOR, *_NEW_HOSTS)))

    async def _add_node(self, name: str) -> None:
        async def is_ready() -> bool:
            body = {"operation": "add", "node": name, "dry_run": True}
            return (await self._cluster.agent_client(_SURVIVOR).submit("/membership", body)).ok

        await self._wait(f"{name} can be added", is_ready)
        await self._run_command("node", "add", name)

    async def _run_command(self, *arguments: str) -> None:
        done = await self._cluster.holdfast(*arguments)
        self._report(f"holdfast {' '.join(arguments)}\n{done.stdout.rstrip()}")
        if done.returncode != 0:
            raise HoldfastError(f"holdfast {' '.join(arguments)} failed: {done.stderr.strip()}")

    async def _wait_for_writes(self, proxy: str) -> None:
        async def can_write() -> bool:
            await fetch(self._cluster.app_dsn([proxy], WRITE_PORT), "INSERT INTO probes DEFAULT VALUES")
            return True

        await self._wait(f"the proxy of {proxy} accepts writes", can_write)

    async def _write(self, proxy: str) -> dict[int, int]:
        """Commit rows one by one through a host's proxy, and return the XID of each."""
        await self._wait_for_writes(proxy)
        xids = {}
        dsn = self._cluster.app_dsn([proxy], WRITE_PORT)
        async with asyncio.timeout(_TIMEOUT_S), await connect(dsn, {}, close_on_cancel=True) as connection:
            for _ in range(_WRITES_PER_STEP):
                row = self.result.acknowledged
                cursor = await connection.execute("INSERT INTO public.writes VALUES (%s) RETURNING xmin", (row,))
                xids[row] = int((await cursor.fetchall())[0][0])
                self.result.acknowledged += 1
        return xids

    async def _wait(self, description: str, condition: Callable[[], Awaitable[bool]]) -> None:
        async def attempt() -> bool:
            try:
                async with asyncio.timeout(_TIMEOUT_S):
                    return await condition()
            except psycopg.Error, AgentUnavailableError, DcsUnavailableError, TimeoutError:
                return False

        self._report(f"waiting until {description}")
        if not await wait_until(attempt, _TIMEOUT_S, interval_s=0.3):
            raise HoldfastError(f"timed out after {_TIMEOUT_S:g} s waiting until {description}")


async def _run(options: StandaloneOptions) -> MajorityLossResult:
    async with host_cluster(progress=options.report) as cluster:
        drill = _MajorityLoss(cluster, options.report)
        try:
            await drill.lose_hosts()
            await drill.force_failover()
            await drill.rebuild()
            await drill.return_old_hosts()
            await drill.check_writes()
        except (HoldfastError, psycopg.Error, TimeoutError) as error:
            drill.result.problems.append(str(error) or "a write timed out")
        if drill.result.problems:
            logs = options.report_dir / "majority-loss-logs"
            shutil.copytree(cluster.collect_logs(), logs, dirs_exist_ok=True)
            options.report(f"the logs of the hosts are in {logs}")
        return drill.result


MAJORITY_LOSS: Final = DrillDefinition(
    name="majority-loss",
    title="Two of three hosts are lost and replaced, and later return",
    fault="power loss of two hosts, which return with an etcd majority and a primary of their own",
    proves="a forced failover makes the survivor writable; returning hosts are fenced and their transactions listed",
    run=_run,
    scenarios=("A14", "A18"),
    needs_hosts=True,
)
