"""Benchmark of how the proxy's throughput grows with proxy.workers. Requires root, for control groups.

    python bench/workers.py [--workers 4] [--cores 0.1] [--clients 64] [--rounds 7] [--seconds 4] [--output FILE]

Each worker is limited to a fraction of a core, so that the proxy is the bottleneck even on a small machine. Each round
runs select-only pgbench through a proxy with one worker and through one with several, with the same number of clients.
The settings are those of `holdfast init`: TLS on both sides, session pooling and the default policy. The supervisor,
which forwards no statements, is not limited, but its CPU time is included in the figures.
"""

import argparse
import asyncio
import json
import signal
import tempfile
from contextlib import AbstractContextManager
from dataclasses import asdict
from functools import partial
from pathlib import Path

from cpu_limit import CpuController, find_controller, limit_each
from load import PgbenchLoad
from poolers import Pooler, PoolerEnvironment, PoolerLauncher, copy_sources, wait_for_primary
from results import COMPILED, BenchCase, BenchSample
from sizing import POOL_MODES, POOL_SIZE, format_range, parse_count, report_progress

from holdfast_lab.sandbox.startup import temporary_cluster


def limit_workers(controller: CpuController, proxy: Pooler, count: int, cores: float) -> AbstractContextManager[None]:
    pids = proxy.list_worker_pids()
    if len(pids) != count:
        raise SystemExit(f"the proxy has {len(pids)} workers instead of {count}")
    return limit_each(controller, pids, cores)


async def measure(
    load: PgbenchLoad, launcher: PoolerLauncher, controller: CpuController, options: argparse.Namespace
) -> dict[int, list[BenchSample]]:
    """Return the sample of each round, by number of workers."""
    case = BenchCase("select-only", "simple", options.clients, True, options.pooling)
    proxies = {count: launcher.start(COMPILED, options.pooling, workers=count) for count in (1, options.workers)}
    samples: dict[int, list[BenchSample]] = {count: [] for count in proxies}
    for number in range(options.rounds):
        for count in sorted(proxies, reverse=number % 2 == 1):
            proxy = proxies[count]
            limits = partial(limit_workers, controller, proxy, count, options.cores)
            (sample,) = await asyncio.to_thread(load.run, number, case, {COMPILED: proxy}, limits)
            samples[count].append(sample)
            report_progress(f"round {number + 1}, workers = {count}: {sample.tps:,.0f} tps, {sample.cpu_us:.0f} µs")
    return samples


async def run(options: argparse.Namespace, scratch: Path) -> dict[int, list[BenchSample]]:
    controller = find_controller()
    sources = copy_sources(COMPILED, scratch)
    if sources is None:
        raise SystemExit("the proxy could not be compiled")
    async with temporary_cluster(nodes=3, tls=True, progress=report_progress) as cluster:
        port = cluster.file.ports.nodes[await wait_for_primary(cluster)].postgres
        pooler_env = PoolerEnvironment(cluster, port, scratch, POOL_SIZE, options.clients, 2 * options.clients)
        load = PgbenchLoad(pooler_env, options.seconds)
        await asyncio.to_thread(load.prepare, 1)
        launcher = PoolerLauncher(pooler_env, {}, {COMPILED: sources})
        try:
            return await measure(load, launcher, controller, options)
        finally:
            launcher.stop()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--workers", type=parse_count, default=4, help="workers to compare with one [4]")
    parser.add_argument("--cores", type=float, default=0.1, help="CPU limit of each worker [0.1]")
    parser.add_argument("--clients", type=parse_count, default=64, help="[64]")
    parser.add_argument("--pooling", choices=POOL_MODES, default="session", help="[session]")
    parser.add_argument("--rounds", type=parse_count, default=7, help="[7]")
    parser.add_argument("--seconds", type=parse_count, default=4, help="duration of each measurement [4]")
    parser.add_argument("--output", type=Path, help="write the results to this file as JSON")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))  # so that the groups are removed
    with tempfile.TemporaryDirectory(prefix="holdfast-bench-") as scratch:
        samples = asyncio.run(run(options, Path(scratch)))
    for count, rounds in samples.items():
        cores = format_range((sample.tps * sample.cpu_us / 1e6 for sample in rounds), 2)
        print(f"workers = {count}: {format_range(sample.tps for sample in rounds)} tps, {cores} cores")
    ratios = [several.tps / one.tps for one, several in zip(samples[1], samples[options.workers], strict=True)]
    print(f"throughput ratio, median (range): {format_range(ratios, 2)}")
    if options.output:
        rows = [{"workers": count, **asdict(sample)} for count, rounds in samples.items() for sample in rounds]
        options.output.write_text(json.dumps({"ratios": ratios, "samples": rows}, indent=2) + "\n")


if __name__ == "__main__":
    main()
