"""The HTTP requests that an idle cluster starts."""

import asyncio
import re
import time
from collections import Counter

import pytest

from holdfast_lab.drill.hosts.cluster import HostCluster, host_cluster
from holdfast_lab.drill.hosts.probes import wait_until

pytestmark = [pytest.mark.live, pytest.mark.timeout(600)]

MAX_REQUESTS_PER_S = 5
SETTLE_S = 25
DURATION_S = 75
"""Three rounds of the rehearsals, and at least one collection of the findings, which the primary makes every minute."""
TIMEOUT_S = 400
SERVICES = "holdfast-agent", "holdfast-proxy"

# Every Python process of a service loads this, including the agent's background process and the proxy's workers.
SITE_CUSTOMIZE = """
import os, time
import aiohttp

_send = aiohttp.ClientRequest.send

def send(request, connection):
    with open("/run/requests/log", "a") as log:
        log.write(f"{time.time()} {os.environ['COUNTED_SERVICE']} {request.method} {request.url.path}\\n")
    return _send(request, connection)

aiohttp.ClientRequest.send = send
"""


def install_counter(cluster: HostCluster) -> None:
    for host in cluster.hosts.values():
        host.run(f"mkdir /etc/counter; cat > /etc/counter/sitecustomize.py <<'END'{SITE_CUSTOMIZE}END")
        host.run("mkdir /run/requests; install -m 666 /dev/null /run/requests/log")
        for service in SERVICES:
            directory = f"/etc/systemd/system/{service}.service.d"
            variables = f"PYTHONPATH=/etc/counter COUNTED_SERVICE={service}"
            unit = f"[Service]\nEnvironment={variables}\nReadWritePaths=/run/requests"
            host.run(f"mkdir -p {directory}; echo '{unit}' > {directory}/counter.conf")


def count_requests(cluster: HostCluster, start_s: float, end_s: float) -> Counter[str]:
    counts = Counter[str]()
    for name, host in cluster.hosts.items():
        log = host.run("cat /run/requests/log")
        assert all(service in log for service in SERVICES), f"a service on {name} is not counted"
        counts.update(text for at_s, text in re.findall(r"(\S+) (.*)", log) if start_s <= float(at_s) < end_s)
    return counts


async def test_idle_cluster_starts_few_requests() -> None:
    async with host_cluster(progress=print, install=False) as cluster:
        await asyncio.to_thread(install_counter, cluster)
        await cluster.install()

        await asyncio.sleep(SETTLE_S)  # the first rehearsals follow each other closely
        start_s = time.time()

        async def has_stayed_idle() -> bool:
            """Return whether a whole period has passed in which no agent has, for example, lacked a CPU."""
            nonlocal start_s
            reports = (await cluster.fetch_reports()).values()
            if not all(report and report.is_idle for report in reports):
                start_s = time.time()
            return time.time() >= start_s + DURATION_S

        assert await wait_until(has_stayed_idle, TIMEOUT_S, interval_s=1)
        counts = await asyncio.to_thread(count_requests, cluster, start_s, start_s + DURATION_S)
        for request, count in counts.most_common():
            print(f"{count / DURATION_S:5.2f} a second: {request}")
        print(f"{counts.total() / DURATION_S:5.2f} a second in all")
        assert await cluster.wait_until_healthy(0)
        assert counts.total() / DURATION_S <= MAX_REQUESTS_PER_S, counts
