"""Injection and removal of the faults. Removing a fault repairs the host, never the cluster."""

import asyncio
import contextlib
import itertools
import shutil
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path

import psutil

from holdfast.core.model.errors import HostEnvironmentError
from holdfast_lab.drill.hosts.host import Host
from holdfast_lab.drill.hosts.volumes import VOLUME_DIR, fill_volume, remove_ballast, resize_small_volume
from holdfast_lab.drill.overload.cpu_affinity import get_available_cpus, pin_process
from holdfast_lab.drill.soak.context import NODES, TIMEOUTS, SoakContext
from holdfast_lab.drill.soak.schedule import Fault, ScheduledEvent
from holdfast_lab.drill.starvation.busy_processes import starve_hosts

_BALLAST_BYTES = 128 << 20
_REPLAY_LAG_S = 0.7


async def inject_fault(context: SoakContext, event: ScheduledEvent) -> None:
    """Inject a fault, and remove it after its duration. Raises `HoldfastError`."""
    host = await context.find_host(event.target)
    async with context.locks[host.name]:
        context.report(f"{event.kind} of {host.name} begins")
        if event.kind is Fault.CRASH:
            await _crash(context, host)
            return
        async with _hold_fault(context, Fault(event.kind), host):
            await asyncio.sleep(event.duration_s)
    if event.kind is Fault.SNAPSHOT_ROLLBACK:
        context.report(f"{host.name} has booted from its snapshot")
        # The next rollback waits for this: a commit has two copies, so none survives the loss of both.
        await context.wait_until_healthy()


async def delay_replay(context: SoakContext) -> None:
    """Suspend the replay of one standby after another, briefly, until cancelled.

    Otherwise a standby has nearly every write before a client can ask for it, and a stale read would go unnoticed.
    """
    for node in itertools.cycle(NODES):
        await asyncio.sleep(TIMEOUTS.soak_retry_interval_s)
        if context.locks[node].locked():
            continue
        async with context.locks[node]:
            startup = await asyncio.to_thread(_find_startup_process, context.cluster.hosts[node])
            if startup is None:
                continue
            with contextlib.suppress(psutil.NoSuchProcess):
                startup.suspend()
                try:
                    await asyncio.sleep(_REPLAY_LAG_S)
                finally:
                    with contextlib.suppress(psutil.NoSuchProcess):  # it must not replace a cancellation
                        startup.resume()


def _find_startup_process(host: Host) -> psutil.Process | None:
    for handle in host.list_processes():
        with contextlib.suppress(psutil.NoSuchProcess):
            process = psutil.Process(handle.pid)
            if " ".join(process.cmdline()).startswith(f"postgres: {host.name}: startup"):
                return process
    return None


async def _crash(context: SoakContext, host: Host) -> None:
    while True:
        with contextlib.suppress(HostEnvironmentError):  # another fault has stopped the server
            await context.cluster.kill_postgres(host.name)
            return
        await asyncio.sleep(TIMEOUTS.soak_retry_interval_s)


@contextlib.asynccontextmanager
async def _hold_fault(context: SoakContext, fault: Fault, host: Host) -> AsyncIterator[None]:
    volume = host.path(VOLUME_DIR)
    match fault:
        case Fault.FREEZE:
            frozen = await asyncio.to_thread(host.freeze)
            yield
            frozen.thaw()
        case Fault.PARTITION:
            await asyncio.to_thread(host.disconnect)
            yield
            await asyncio.to_thread(host.restore_network)
        case Fault.POWER_LOSS:
            await asyncio.to_thread(host.power_off)
            yield
            await asyncio.to_thread(host.power_on)
        case Fault.FULL_DISK:
            # Filling gigabytes of memory could take minutes, and the fault would no longer overlap its group.
            usage = shutil.disk_usage(volume)
            await asyncio.to_thread(resize_small_volume, volume, usage.used + _BALLAST_BYTES)
            await asyncio.to_thread(fill_volume, volume)
            yield
            await asyncio.to_thread(remove_ballast, volume)
            await asyncio.to_thread(resize_small_volume, volume, usage.total)
        case Fault.CPU_STARVATION:
            with starve_hosts(context.cluster, [host]):
                yield
            await asyncio.to_thread(_unpin, host)
        case _:
            snapshot = host.path("/var/snapshot")
            snapshot.mkdir(exist_ok=True)
            # Unlike `take_snapshot`, this is also consistent during a rewind or a clone.
            frozen = await asyncio.to_thread(host.freeze)
            await asyncio.to_thread(_replace_files, volume, snapshot)
            frozen.thaw()
            yield
            await asyncio.to_thread(host.power_off)
            await asyncio.to_thread(_replace_files, snapshot, volume)
            await asyncio.to_thread(host.power_on)


def _unpin(host: Host) -> None:
    for process in host.list_processes():
        pin_process(process.pid, get_available_cpus())


def _replace_files(source: Path, target: Path) -> None:
    """Copy a volume, except for the services' log."""
    for path in target.iterdir():
        if not path.is_dir():
            path.unlink()
        elif path.name != "log":
            shutil.rmtree(path)
    paths = [path for path in source.iterdir() if path.name != "log"]
    subprocess.run(["cp", "--archive", *paths, target], check=True)
