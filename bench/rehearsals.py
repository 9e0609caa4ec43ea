"""Benchmark of the CPU time that rehearsals cost each host of `holdfast init`, including the servers' side.

    python bench/rehearsals.py [--seconds 50]

The cost is smaller than the variation of an idle cluster's. The rehearsals therefore run first at ten times their rate
and then at the normal one, and a ninth of the difference is reported. Needs root. The exit status is 1 if the mean of
the hosts exceeds the target.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import signal
import sys

from idle import find_host_processes, measure_settled_percent, report_progress

from holdfast_lab.drill.hosts import namespaces
from holdfast_lab.drill.hosts.cluster import host_cluster

TARGET_PERCENT = 0.5
FACTOR = 10
STARTUP_S = 55
"""Additional time before the measurement, in which the primary's agent starts its process for the scheduled checks."""
SITECUSTOMIZE = f"""
import signal
from holdfast.core.config.timeouts import RehearsalTimeouts

def scale(factor):
    for name in ("plan_interval_ms", "interval_ms", "thorough_interval_ms"):
        setattr(RehearsalTimeouts, name, round(getattr(RehearsalTimeouts, name) * factor))

scale(1 / {FACTOR})
signal.signal(signal.SIGRTMIN, lambda *_: scale({FACTOR}))
"""


async def measure_rehearsals(seconds: float) -> dict[str, float]:
    """Return the mean cost for a host in percent of one core, by component and as "total"."""
    async with host_cluster(progress=report_progress, install=False) as cluster:
        path = os.pathsep.join(filter(None, ("/etc/holdfast-bench", os.environ.get("PYTHONPATH"))))
        files = {"/etc/holdfast-bench/sitecustomize.py": SITECUSTOMIZE}
        for service in ("agent", "proxy"):
            drop_in = f"/etc/systemd/system/holdfast-{service}.service.d/bench.conf"
            files[drop_in] = f"[Service]\nEnvironment=PYTHONPATH={path}\n"
        for host in cluster.hosts.values():
            for name, text in files.items():
                host.run(f"mkdir -p {os.path.dirname(name)}; cat > {name} <<'END'\n{text}END\n")
        await cluster.install()
        await asyncio.sleep(STARTUP_S)
        services = find_host_processes(cluster)
        fast = await measure_settled_percent(services, seconds)
        for process, component in services.items():
            if component in ("agents", "proxies"):
                process.send_signal(signal.SIGRTMIN)
        normal = await measure_settled_percent(services, seconds)
        report_progress(
            f"whole cluster: {fast['total']:.1f} % of a core, and {normal['total']:.1f} % at the normal rate"
        )
        return {name: (fast[name] - normal[name]) / (FACTOR - 1) / len(cluster.nodes) for name in fast}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=50.0, help="duration of each measurement [50]")
    options = parser.parse_args()
    namespaces.enter_namespace([sys.executable, *sys.argv])
    cost = asyncio.run(measure_rehearsals(options.seconds))
    for name, percent in {**cost, "target": TARGET_PERCENT}.items():
        print(f"{name:12}{percent:5.2f} % of a core for each host")
    sys.exit(cost["total"] > TARGET_PERCENT)


if __name__ == "__main__":
    main()
