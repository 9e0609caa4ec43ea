"""Run generated sessions against the proxy. The last line of the output counts, in JSON, what they have exercised."""

import argparse
import asyncio
import gc
import json
import math
import os
import re
import sys
import tempfile
import time
from collections import Counter
from importlib.machinery import FileFinder, SourceFileLoader
from pathlib import Path

from tools.launcher import build_cache

_SOURCES = str(Path(__file__).resolve().parents[4] / "src")
_COMMAND = f"python -m {__package__}"
_TRACE_LINES = 150


def _find_sources(path: str) -> FileFinder:
    if not path.startswith(_SOURCES):
        raise ImportError(path)
    return FileFinder(path, (SourceFileLoader, [".py"]))


def _read_clock() -> float:
    loop = asyncio._get_running_loop()
    return loop.time() if loop else 0.0


def _prepare_process() -> None:
    """Fix the order of sets, simulate the clocks, and ignore compiled modules, which call the kernel directly."""
    if os.environ.get("PYTHONHASHSEED") != "0":
        os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], {**os.environ, "PYTHONHASHSEED": "0"})
    assert "holdfast" not in sys.modules
    build_cache.uninstall()
    sys.path.insert(0, _SOURCES)
    sys.path_hooks.insert(0, _find_sources)
    sys.path_importer_cache.clear()
    time.monotonic = _read_clock
    time.time = lambda: 1_800_000_000 + _read_clock()


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog=_COMMAND, description=__doc__)
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--sessions", type=int, default=1, help="run consecutive seeds until there were this many")
    parser.add_argument("--trace", action="store_true", help="print every message")
    parser.add_argument("--keep-going", action="store_true", help="list all failing seeds, without their messages")
    parser.add_argument("--find", default="", metavar="PATTERN", help="keep going until a failure matches")
    return parser.parse_args()


def _run_seeds(arguments: argparse.Namespace, directory: Path) -> int:
    from tests.support.proxy.generated.campaign import Campaign
    from tests.support.proxy.generated.scenario import SESSIONS_PER_SEED

    campaign = Campaign(directory)
    gc.freeze()
    gc.set_threshold(50_000)
    coverage: Counter[str] = Counter()
    for index in range(math.ceil(arguments.sessions / SESSIONS_PER_SEED)):
        if index and index % 200 == 0:
            print(f"{index * SESSIONS_PER_SEED} of {arguments.sessions} sessions", file=sys.stderr)
        seed = arguments.seed + index
        result = campaign.run(seed, is_traced=arguments.trace)
        coverage += result.coverage
        if arguments.trace:
            print(*result.trace, sep="\n")
        if result.failure is None:
            continue
        coverage["failures"] += 1
        must_stop = not arguments.keep_going and re.match(arguments.find, result.failure)
        if must_stop and not arguments.trace:
            print(*campaign.run(seed, is_traced=True).trace[-_TRACE_LINES:], sep="\n")
            print(f"For all messages, run: {_COMMAND} --seed {seed} --trace")
        print(f"seed {seed}: {result.failure}", flush=True)
        if must_stop:
            break
    print(json.dumps(coverage, sort_keys=True), flush=True)
    return 1 if coverage["failures"] else 0


def main() -> None:
    arguments = _parse_arguments()
    _prepare_process()
    with tempfile.TemporaryDirectory() as directory:
        status = _run_seeds(arguments, Path(directory))
    os._exit(status)  # the tasks of a failed run must not be finalized without their event loop


if __name__ == "__main__":
    main()
