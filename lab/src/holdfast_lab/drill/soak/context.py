"""The state that the faults, the operations and the checks of a run share."""

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from holdfast.core.model.errors import DcsUnavailableError, HoldfastError
from holdfast.features.cdc.operations import read_slots
from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.hosts.cluster import HostCluster
from holdfast_lab.drill.hosts.host import Host
from holdfast_lab.drill.hosts.volumes import VOLUME_DIR
from holdfast_lab.drill.results.measurement import Measurement
from holdfast_lab.timeouts import DrillTimeouts

NODES: Final = ("n1", "n2", "n3")
TABLESPACE_DIR: Final = Path(VOLUME_DIR, "tablespace")
REPOSITORY: Final = "backups"
"""The repository's name in the directory that the hosts share."""
TIMEOUTS: Final = DrillTimeouts()
_EXIT_STATUSES: Final = (0, 1, 2)


@dataclass(slots=True)
class SoakResult:
    """The result of one run, which has passed if there are no ``problems``."""

    postgresql: str
    seed: int
    schedule: list[str]
    completed_events: int = 0
    killed_commands: int = 0
    refusals: list[str] = field(default_factory=list)
    """The distinct errors of commands that were then repeated."""
    acknowledged: int = 0
    lost: int = 0
    longest_stall_ms: int = 0
    counts: dict[str, int] = field(default_factory=dict)
    """Successful requests of each kind of client, and isolation anomalies, including the permitted ones."""
    resources: dict[str, list[int]] = field(default_factory=dict)
    """For a run without restarts, the level of each resource in each third of the run."""
    problems: list[str] = field(default_factory=list)
    targets: list[Measurement] = field(default_factory=list)


@dataclass(slots=True)
class SoakContext:
    """State of one run."""

    cluster: HostCluster
    report: Callable[[str], None]
    result: SoakResult
    scratch_dir: Path
    """A directory that PostgreSQL's user can enter."""
    locks: defaultdict[str, asyncio.Lock] = field(default_factory=lambda: defaultdict(asyncio.Lock))
    """One for each host, because a host without power cannot freeze, and one for each kind of event."""
    _primary: str = NODES[0]

    @property
    def log_dir(self) -> Path:
        return self.cluster.bed.root / "logs/clients"

    async def are_slots_ready(self) -> bool:
        """Return whether every standby has a copy of every logical slot."""
        try:
            await self.cluster.discover()
            return not (await read_slots(self.cluster)).list_not_ready()
        except HoldfastError:
            return False

    async def find_primary(self) -> str:
        """Return the primary, or the last known one while etcd is unavailable.

        A slow response is awaited, because an outdated result would direct faults and commands at the wrong node.
        """
        with contextlib.suppress(DcsUnavailableError):
            if state := await self.cluster.read_cluster_state():
                self._primary = state.committed.leader.node
        return self._primary

    async def find_host(self, target: int) -> Host:
        """Return the host among `NODES` for `ScheduledEvent.target`."""
        primary = await self.find_primary()
        return self.cluster.hosts[sorted(NODES, key=lambda node: node != primary)[target]]

    async def wait_until_healthy(self) -> str:
        """Return the primary once all standbys stream from it. Raises `FaultInjectionError`."""
        try:
            async with asyncio.timeout(TIMEOUTS.soak_settle_timeout_s):
                while True:
                    with contextlib.suppress(DcsUnavailableError):
                        await self.cluster.discover()
                        if await self.cluster.wait_until_healthy(0):
                            return await self.find_primary()
                    await asyncio.sleep(TIMEOUTS.soak_retry_interval_s)
        except TimeoutError:
            raise FaultInjectionError(
                f"the cluster was not healthy within {TIMEOUTS.soak_settle_timeout_s:g} s"
            ) from None

    async def attempt(self, *arguments: str) -> bool:
        """Run ``holdfast``, and return whether it succeeded. A failure must be an ordinary error with a message."""
        done = await self.cluster.holdfast(*arguments, environment={"PGPASSWORD": self.cluster.app_password})
        if done.returncode == 0:
            return True
        error = done.stderr.partition("Error: ")[2].strip()
        message = f"holdfast {' '.join(arguments[:2])}: {error or done.stderr + done.stdout}"
        if message not in self.result.refusals:
            self.result.refusals.append(message)
            self.report(message)
            if done.returncode not in _EXIT_STATUSES or "Traceback" in done.stderr or not error:
                self.result.problems.append(f"exit status {done.returncode} of {message}")
        return False

    async def repeat(self, *arguments: str) -> None:
        """Run ``holdfast`` until it succeeds."""
        while not await self.attempt(*arguments):  # noqa: ASYNC110
            await asyncio.sleep(TIMEOUTS.soak_retry_interval_s)


def create_directory(host: Host, path: Path) -> None:
    """Create a directory that belongs to PostgreSQL's user. Blocks."""
    host.run("id postgres || useradd --system --user-group --home-dir /var/lib/holdfast postgres")
    host.run(f"install -d -o postgres -g postgres -m 700 {path}")
