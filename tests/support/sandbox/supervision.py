"""A supervisor that runs small stub processes."""

import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

from holdfast_lab.sandbox.processes import ProcessHandle
from holdfast_lab.sandbox.supervisor_plan import ProcessSpec, RunFiles, SupervisorPlan, SupervisorState

DEADLINE_S = 60

OBEDIENT = """
import signal, sys
name, log = sys.argv[1:3]
def end(number, frame):
    with open(log, "a") as file:
        file.write(name + "\\n")
    sys.exit(0)
signal.signal(signal.SIGTERM, end)
print("ready", flush=True)
while True:
    signal.pause()
"""
DEAF = """
import signal
signal.signal(signal.SIGTERM, signal.SIG_IGN)
print("ready", flush=True)
while True:
    signal.pause()
"""
SHORT_LIVED = "import sys; sys.exit(7)"


def until(condition: Callable[[], bool], what: str, deadline_s: float = DEADLINE_S) -> None:
    """Poll until ``condition`` is true; ``what`` describes it in the timeout message."""
    give_up_at = time.monotonic() + deadline_s
    while not condition():
        assert time.monotonic() < give_up_at, f"timed out waiting until {what}"
        time.sleep(0.01)


def stand_in(place: Path, name: str, code: str = OBEDIENT, *, stage: int = 0, stop_ms: int = 10_000) -> ProcessSpec:
    """Return a process that runs ``code``. The default code appends its name to ``place/ended`` on SIGTERM."""
    command = (sys.executable, "-S", "-E", "-c", code, name, str(place / "ended"))
    return ProcessSpec(name, command, log_file=str(place / f"{name}.log"), stage=stage, stop_ms=stop_ms)


class Supervised:
    """Test handle of a supervisor process."""

    def __init__(self, place: Path, *specs: ProcessSpec) -> None:
        self.place = place
        self.root = place / "cluster"
        (self.root / "run").mkdir(parents=True, exist_ok=True)
        self.files = RunFiles(self.root / "run")
        self.names = {spec.name for spec in specs}
        plan = SupervisorPlan(specs, restart_min_ms=10, restart_max_ms=50, postgres_stop_ms=10_000)
        self.files.plan.write_text(plan.to_json())

    def start(self, *options: str, ready: bool = True) -> subprocess.Popen[bytes]:
        """Start the supervisor and wait until all processes run and, with ``ready``, have printed "ready"."""
        command = [sys.executable, "-m", "holdfast.cli", "supervise", str(self.root), *options]
        with self.files.log.open("ab") as log:
            process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=log, stderr=log, start_new_session=True)
        until(lambda: self.state().supervisor == ProcessHandle.from_pid(process.pid) and self.all_run(), "all run")
        if ready:
            until(
                lambda: all("ready" in (self.place / f"{name}.log").read_text() for name in self.names), "all are ready"
            )
        return process

    def state(self) -> SupervisorState:
        return SupervisorState.load(self.files.state)

    def all_run(self) -> bool:
        processes = self.state().processes
        return processes.keys() == self.names and all(p.is_alive for p in processes.values())

    def process(self, name: str) -> ProcessHandle:
        process = self.state().processes[name].process
        assert process is not None
        return process

    def ended(self) -> list[str]:
        """Return the names of the processes that exited on SIGTERM, in order."""
        path = self.place / "ended"
        return path.read_text().split() if path.exists() else []
