"""Instructions that the compiled proxy executes per transaction, compared with another revision. Requires Valgrind.

    python bench/proxy_instructions.py PREVIOUS/src [--statements 1400] [--profiles DIRECTORY]

Unlike CPU time, the count does not depend on other load. It covers the user-space handling of client and server
sockets. The proxy's clock is stopped, because periodic work would grow with Valgrind's slowdown. One pgbench client
runs each case with two numbers of transactions, so that the difference excludes the login.
All connections use TLS. See docs/internals/benchmarks.md.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import re
import signal
import statistics
import subprocess
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path

from load import SCRIPTS, PgbenchLoad
from pgbench import Pgbench
from poolers import Pooler, PoolerEnvironment, PoolerLauncher, copy_sources, wait_for_primary
from results import COMPILED, PREVIOUS

from holdfast_lab.sandbox.startup import temporary_cluster

CASES = {
    "session": (("select-only", "simple", 1), ("tpcb", "simple", 7), ("insert", "simple", 1)),
    "transaction": (("select-only", "prepared", 1),),
}
"""By pool mode: the script, the protocol mode and the statements per transaction."""
_WARM_UP = 300
_SHORT_RUN = 20
_REPETITIONS = 3
_STOP_CLOCK = Path(__file__).with_name("stop_clock.c")


def count(pooler: Pooler, profiles: Path, action: Callable[[], object]) -> int:
    """Return the instructions that the proxy executes during ``action``."""
    control = partial(subprocess.run, check=True, capture_output=True)
    control(["vgdb", f"--pid={pooler.pid}", "instrumentation", "on", "-c", "zero"])
    action()
    control(["vgdb", f"--pid={pooler.pid}", "dump"])
    profile = max(profiles.glob(f"{pooler.pid}.*"), key=lambda path: int(path.suffix[1:])).read_text()
    return int(re.findall(r"^totals: (\d+)", profile, re.MULTILINE)[0])


def measure(
    name: str, pooling: str, launcher: PoolerLauncher, pgbench: Pgbench, statements: int, profiles: Path, clock: Path
) -> dict[str, float]:
    """Return the median of the instructions per transaction for each case of a pool mode."""
    options = ("--instr-atstart=no", "--toggle-collect=__pyx_f_*Socket_on_ready", f"--callgrind-out-file={profiles}/%p")
    pooler = launcher.start(name, pooling, ("env", f"LD_PRELOAD={clock}", "valgrind", "--tool=callgrind", *options))
    if "/proxy/session/fast_path." not in Path(f"/proc/{pooler.pid}/maps").read_text():
        raise SystemExit(f"the {name} proxy is not compiled: run its tools/compile.py")
    pgbench.run(pooler.port, "-n", "-S", "-t", str(_SHORT_RUN))  # waits until the proxy has a primary
    os.kill(pooler.pid, signal.SIGWINCH)
    results = {}
    for script, mode, size in CASES[pooling]:
        run = partial(pgbench.run, pooler.port, "-n", *SCRIPTS[script], "-M", mode, "-t")
        run(str(_WARM_UP))
        transactions = statements // size
        case = f"{script} {mode} ({pooling})"
        short = count(pooler, profiles, partial(run, str(_SHORT_RUN)))
        totals = [count(pooler, profiles, partial(run, str(_SHORT_RUN + transactions))) for _ in range(_REPETITIONS)]
        samples = [round((total - short) / transactions) for total in totals]
        print(f"  {name}, process {pooler.pid}, {case}: {samples}", flush=True)
        results[case] = statistics.median(samples)
    os.kill(pooler.pid, signal.SIGWINCH)
    pooler.stop()
    return results


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("previous", type=Path, help="compiled src directory of another revision")
    parser.add_argument("--statements", type=int, default=1400, help="statements per case")
    parser.add_argument("--profiles", type=Path, help="existing directory in which to keep Callgrind's profiles")
    arguments = parser.parse_args()
    os.environ["PYTHONHASHSEED"] = "0"
    with tempfile.TemporaryDirectory(prefix="holdfast-bench-") as directory:
        scratch = Path(directory)
        current = copy_sources(COMPILED, scratch)
        if current is None:
            raise SystemExit(1)
        clock = scratch / "stop_clock.so"
        await asyncio.to_thread(subprocess.check_call, ["cc", "-O2", "-shared", "-fPIC", "-o", clock, _STOP_CLOCK])
        sources = {PREVIOUS: arguments.previous.resolve(), COMPILED: current}
        async with temporary_cluster(nodes=3, tls=True, progress=lambda step: None) as cluster:
            port = cluster.file.ports.nodes[await wait_for_primary(cluster)].postgres
            pooler_env = PoolerEnvironment(cluster, port, scratch, 4, 4, 100)
            await asyncio.to_thread(PgbenchLoad(pooler_env, 0).prepare, 1)
            launchers = {(name, mode): PoolerLauncher(pooler_env, {}, sources) for mode in CASES for name in sources}
            pgbench = Pgbench(cluster, scratch)
            profiles = arguments.profiles or scratch
            try:
                runs = (
                    asyncio.to_thread(measure, name, mode, launcher, pgbench, arguments.statements, profiles, clock)
                    for (name, mode), launcher in launchers.items()
                )
                results = await asyncio.gather(*runs)
            finally:
                for launcher in launchers.values():
                    launcher.stop()
    for before, after in zip(results[::2], results[1::2], strict=True):
        for case, previous in before.items():
            print(f"{case}: {previous:,.0f} before, {after[case]:,.0f} now, ratio {after[case] / previous:.3f}")


if __name__ == "__main__":
    asyncio.run(main())
