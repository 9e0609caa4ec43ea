"""One run of a drill or a benchmark, and the conditions under which it may be recorded."""

import json
import os
import re
import secrets
import signal
import subprocess
import sys
import time
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import psutil

import holdfast
from holdfast_lab.cli.drill import LOOPBACK_DRILL
from holdfast_lab.drill.results.measurement import Measurement
from tools.measure.record import BENCHMARKS, ROOT, Run, shorten_problem

RESULT_FILE = "result.json"
LOG_FILE = "output.log"
MAX_BUSY_PERCENT = 15.0
"""CPU time of all processes, in percent of one core, up to which the machine counts as idle."""
_IDLE_SAMPLE_S = 3.0
_IDLE_SAMPLES = 20
_RUN_TIMEOUT_S = 2 * 3600
_STOP_TIMEOUT_S = 60
_CODE_PATHS = ("src", "lab/src", "client/src", "examples/shop", "bench", ":!examples/shop/results")
_HOLDFAST = (sys.executable, "-m", "holdfast.cli")


class RefusalError(Exception):
    """A run would not measure what its record says."""


def _run_git(*arguments: str) -> str:
    return subprocess.check_output(["git", *arguments], cwd=ROOT, text=True).strip()


def find_code_commit(revision: str = "HEAD") -> str:
    """Return the last commit up to ``revision`` that changed measured code. Raises `subprocess.CalledProcessError`."""
    return _run_git("log", "-1", "--format=%H", revision, "--", *_CODE_PATHS)[:9]


def contains_commit(commit: str, ancestor: str) -> bool:
    """Return False also if ``commit`` is no longer in the repository."""
    command = ["git", "merge-base", "--is-ancestor", ancestor, commit]
    return subprocess.run(command, cwd=ROOT, stderr=subprocess.DEVNULL, check=False).returncode == 0


def list_items() -> list[str]:
    """Return the names of all benchmarks and drills."""
    drills = json.loads(subprocess.check_output([*_HOLDFAST, "lab", "drill", "list", "--json"]))
    return [*BENCHMARKS, *(drill["name"] for drill in drills)]


def describe_machine() -> str:
    models = re.findall(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text()) or [os.uname().machine]
    model = re.sub(r"\((R|TM)\)| Proc\w+", "", models[0])
    memory_gib = psutil.virtual_memory().total / 2**30
    return f"{len(os.sched_getaffinity(0))} cores of {model} with {memory_gib:.0f} GiB of memory"


def check_build() -> None:
    """Raise `RefusalError` unless this environment runs the committed code of this clone, with a compiled proxy."""
    if not Path(holdfast.__file__).resolve().is_relative_to(ROOT.resolve()):
        raise RefusalError(f"this environment runs {holdfast.__file__}: activate that of {ROOT}")
    if changes := _run_git("status", "--short", "--", *_CODE_PATHS):
        raise RefusalError(f"the code has uncommitted changes:\n{changes}\nCommit or stash them")
    if not json.loads(subprocess.check_output([*_HOLDFAST, "version", "--json"]))["proxy_compiled"]:
        raise RefusalError(f"the proxy is not compiled: run `python -m tools.launcher.building {sys.prefix}`")


def wait_until_idle() -> None:
    """Wait up to a minute, in which the previous run's processes can end. Raises `RefusalError`."""
    for _ in range(_IDLE_SAMPLES):
        busy_percent = sum(psutil.cpu_percent(_IDLE_SAMPLE_S, percpu=True))
        if busy_percent <= MAX_BUSY_PERCENT:
            return
    raise RefusalError(
        f"the machine is not idle: it uses {busy_percent:.0f} % of a core, and the limit is {MAX_BUSY_PERCENT:.0f} %. "
        "Stop the other work, and repeat the command"
    )


def build_command(item: str, seed: int | None, directory: Path) -> list[str]:
    output = f"--output={directory / RESULT_FILE}"
    if item in BENCHMARKS:
        return [sys.executable, *BENCHMARKS[item], output]
    # A single run of this drill would otherwise use loopback, instead of the output of `holdfast init`.
    place = ["--on=hosts"] if item == LOOPBACK_DRILL else []
    return [
        *_HOLDFAST,
        "lab",
        "drill",
        "run",
        item,
        *place,
        "--plain",
        f"--seed={seed}",
        f"--report={directory}",
        output,
    ]


def _run_command(command: list[str], log: Path) -> int | None:
    """Return the exit status, or None after a timeout. An interruption also stops the command."""
    with log.open("wb") as output:
        process = subprocess.Popen(
            command, cwd=ROOT, stdin=subprocess.DEVNULL, stdout=output, stderr=subprocess.STDOUT, process_group=0
        )
    try:
        return process.wait(_RUN_TIMEOUT_S)
    except subprocess.TimeoutExpired:
        return None
    finally:
        process.send_signal(signal.SIGINT)  # has no effect after the exit
        try:
            process.wait(_STOP_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


def _find_problem(status: int | None, result: dict[str, Any], log: Path) -> str:
    """Return the first reason why a run failed, or an empty string if it passed."""
    if status == 0 and result.get("passed"):
        return ""
    if status is None:
        return f"did not end within {_RUN_TIMEOUT_S} s"
    if problems := result.get("problems"):
        return str(problems[0])
    if reason := result.get("not_run"):
        return f"not run: {reason}"
    last_line = log.read_text(errors="replace").strip().rpartition("\n")[2]
    return f"exit status {status}: {last_line}"


def _read_figures(item: str, result: dict[str, Any]) -> list[Measurement]:
    figures = []
    for fields in result.get("targets", ()):
        name = fields["name"].removeprefix(f"{item}: ")  # the shop's drills add their name
        # Six digits keep the file small, and do not move a value across its limit in practice.
        value = None if fields["value"] is None else float(f"{fields['value']:.6g}")
        figures.append(Measurement(**{**fields, "name": name, "value": value}))
    return figures


def execute(item: str, commit: str, directory: Path) -> Run:
    """Run an item once. ``directory`` must not exist, and receives its result, output and reports."""
    directory.mkdir(parents=True)
    seed = None if item in BENCHMARKS else 1 + secrets.randbelow(1_000_000)
    started_s = time.monotonic()
    status = _run_command(build_command(item, seed, directory), directory / LOG_FILE)
    result_file = directory / RESULT_FILE
    result = json.loads(result_file.read_text()) if result_file.exists() else {}
    problem = _find_problem(status, result, directory / LOG_FILE)
    return Run(
        item=item,
        version=holdfast.__version__,
        commit=commit,
        machine=describe_machine(),
        date=f"{datetime.now(UTC):%Y-%m-%d}",
        seed=seed,
        duration_s=round(time.monotonic() - started_s),
        passed=not problem,
        problem=shorten_problem(problem),
        figures=_read_figures(item, result),
        software=result.get("software", {}),
    )
