"""The drill ``many-sidecars``: instances of one sidecar start, die and freeze, as pods do."""

import asyncio
import contextlib
import itertools
import json
import signal
import subprocess
import sys
from collections.abc import Sequence
from typing import Final

from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast_lab.drill.cdc.scenario import wait_for_primary
from holdfast_lab.drill.hosts.cluster import SIDECAR_HOST, HostCluster, host_cluster
from holdfast_lab.drill.hosts.probes import wait_until
from holdfast_lab.drill.results.measurement import Measurement, make_target
from holdfast_lab.drill.sidecars.load import SidecarResult, Writers, measure_wait_ms, record_failure, run_writers
from holdfast_lab.drill.standalone import DrillDefinition, StandaloneOptions
from holdfast_lab.timeouts import DrillTimeouts

_DEFAULT_ROUNDS: Final = 3
_INSTANCES: Final = 20
_VICTIMS: Final = 4
"""The last instances, which are killed and replaced. The waits of their clients are not measured."""
_FIRST_PORT: Final = 7000
_FREEZE_DELAY_S: Final = 1.0
"""Time from the loss of the primary to the freeze of a sidecar, whose lease then outlasts the detection."""


class _Instances:
    """Sidecars on the application's host. Each has a new address, and the client port of the one that it replaces."""

    def __init__(self, cluster: HostCluster) -> None:
        self._bed = cluster.bed
        self._host = cluster.hosts[SIDECAR_HOST]
        installed = self._host.path("/etc/holdfast")
        self._config = cluster.bed.root / "sidecar.toml"
        self._config.write_text((installed / "proxy.toml").read_text().replace("/etc/holdfast", str(installed)))
        self._log = cluster.bed.root / "logs" / SIDECAR_HOST / "instances.log"
        self._log.parent.mkdir(parents=True, exist_ok=True)
        self._addresses = (f"10.77.{2 + number // 250}.{1 + number % 250}" for number in itertools.count())
        self.processes: dict[int, subprocess.Popen[bytes]] = {}

    def replace(self, slot: int) -> None:
        self._kill(slot)
        address = next(self._addresses)
        subprocess.run(self._host.wrap_command("ip", "address", "add", f"{address}/32", "dev", "eth0"), check=True)
        settings = {"HOST": address, "WRITE_PORT": _FIRST_PORT + slot, "READ_PORT": _FIRST_PORT + _INSTANCES + slot}
        variables = (f"HOLDFAST__PROXY__{name}={value}" for name, value in settings.items())
        program = (sys.executable, "-m", "holdfast.cli", "run", "proxy", "--config", str(self._config))
        # As separate sessions, the sidecars would take from the database hosts the CPU time of twenty hosts.
        command = self._bed.wrap_in_cpu_group("sidecars", self._host.wrap_command("env", *variables, *program))
        with self._log.open("ab") as log:
            self.processes[slot] = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
            )

    def _kill(self, slot: int) -> None:
        if (process := self.processes.pop(slot, None)) is not None:
            process.kill()
            process.wait()

    def close(self) -> None:
        for slot in list(self.processes):
            self._kill(slot)


class _ChurnRun:
    def __init__(self, cluster: HostCluster, options: StandaloneOptions, result: SidecarResult) -> None:
        self._cluster = cluster
        self._options = options
        self._result = result
        self.instances = _Instances(cluster)

    async def execute(self) -> None:
        await asyncio.to_thread(self._cluster.hosts[SIDECAR_HOST].run, "systemctl stop holdfast-proxy")
        alone_ms = await self._measure_failovers(1)
        many_ms = await self._measure_failovers(_INSTANCES)
        limit_ms = alone_ms + 1000 * Timeouts().proxy_lease_s
        self._result.targets += [
            Measurement("slowest client with one sidecar", "note", alone_ms, "ms"),
            make_target(f"slowest client with {_INSTANCES} sidecars", many_ms, "ms", at_most=limit_ms),
        ]
        if many_ms > limit_ms:
            self._result.problems.append(
                f"the sidecars delayed a failover by {many_ms - alone_ms} ms, more than a lease"
            )
        self.instances.close()
        if not await wait_until(self._have_records_expired, DrillTimeouts().recovery_timeout_s, interval_s=1):
            self._result.problems.append(f"etcd has kept records of the sidecars: {await self._list_records()}")
        await self._check_status("after all sidecars were killed")

    async def _measure_failovers(self, count: int) -> int:
        """Return the longest wait of a client whose sidecar keeps running."""
        victims = range(_INSTANCES - _VICTIMS, count)
        self._options.report(f"starting {count} sidecars")
        for slot in range(count):
            self.instances.replace(slot)
        ports = {f"returning/{number}": _FIRST_PORT + number % count for number in range(_INSTANCES)}
        faults_ms = []
        async with run_writers(self._cluster, self._result, self._cluster.sidecar_dsn, ports) as writers:
            for number in range(self._options.rounds or _DEFAULT_ROUNDS):
                await writers.wait_for_writes(await wait_for_primary(self._cluster))
                for slot in victims:
                    self.instances.replace(slot)
                    await self._check_status(f"after sidecar {slot} was replaced")
                self._options.report(f"{count} sidecars, round {number + 1}: power loss of the primary's host")
                faults_ms.append(await self._lose_primary(writers, victims[:2]))
        affected = {f"returning/{slot}" for slot in victims}
        waits_ms = [measure_wait_ms((a for a in writers.attempts if a.client not in affected), ms) for ms in faults_ms]
        self._options.report(f"{count} sidecars: the slowest client waited {', '.join(map(str, waits_ms))} ms")
        return max(waits_ms)

    async def _lose_primary(self, writers: Writers, victims: Sequence[int]) -> float:
        """Kill one of two ``victims`` together with the primary, and freeze the other just before the election."""

        def strike() -> None:
            if victims:
                killed, frozen = (self.instances.processes[slot] for slot in victims)
                killed.kill()
                asyncio.get_running_loop().call_later(_FREEZE_DELAY_S, frozen.send_signal, signal.SIGSTOP)

        at_ms = await writers.lose_host("power", len(victims), strike)
        for slot in victims:
            self.instances.replace(slot)
        return at_ms

    async def _check_status(self, moment: str) -> None:
        done = await self._cluster.holdfast("status", "--json")
        status = json.loads(done.stdout or "{}")
        self._options.report(f"{moment}: healthy={status.get('healthy')}, {len(status.get('sidecars', ()))} sidecars")
        if done.returncode != 0:
            findings = [f"{finding['subject']}: {finding['message']}" for finding in status.get("findings", ())]
            self._result.problems.append(f"the cluster was not healthy {moment}: {findings or done.stderr}")

    async def _list_records(self) -> list[str]:
        """Return the keys that name a sidecar's address, except for events, and any surplus read leases."""
        keys = DcsKeys(self._cluster.name)
        names = [entry.key for entry in (await self._cluster.dcs().list(keys.prefix)).entries]
        leases = [name for name in names if name.startswith(keys.proxy_epochs)]
        named = [name for name in names if "10.77.2." in name and not name.startswith(keys.event_logs)]
        return named + leases[len(self._cluster.proxies) :]

    async def _have_records_expired(self) -> bool:
        return not await self._list_records()


async def run_many_sidecars(options: StandaloneOptions) -> SidecarResult:
    """Run the drill once, and save its logs. Raises `HoldfastError` if no cluster forms."""
    async with host_cluster(progress=options.report, with_sidecar=True, with_cpu_groups=True) as cluster:
        with record_failure(cluster, options, MANY_SIDECARS.name) as result:
            run = _ChurnRun(cluster, options, result)
            with contextlib.closing(run.instances):
                await run.execute()
        return result


MANY_SIDECARS: Final = DrillDefinition(
    name="many-sidecars",
    title="Twenty sidecars run, of which some are killed, frozen and replaced",
    fault="SIGKILL and SIGSTOP of sidecars under load, also while the primary's host loses power",
    proves="The cluster stays healthy, no record remains, and a failover is delayed by at most one lease.",
    run=run_many_sidecars,
    scenarios=("A5",),
    needs_hosts=True,
)
