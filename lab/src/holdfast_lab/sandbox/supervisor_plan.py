"""The supervisor's input (plan.json) and output (state.json), each of which is replaced atomically.

This module avoids third-party imports, because every other process waits for the supervisor to start.
"""

import json
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from holdfast_lab.sandbox.processes import ProcessHandle

STABLE_UPTIME_S = 10.0
"""Uptime after which a process is no longer in a crash loop, and its restart delay is reset."""
CRASH_LOOP_EXITS = 3
"""Number of consecutive early exits that make a crash loop."""
EXIT_BAD_INPUT = 2
"""Exit status for invalid settings or environment, which a restart will not fix."""


@dataclass(frozen=True, slots=True)
class ProcessSpec:
    """A supervised process. ``command`` identifies it; ``extra`` arguments are appended when it starts.

    A lower ``stage`` is stopped first. ``data_dir`` is the data directory that an agent manages. ``may_kill`` allows
    SIGKILL after ``stop_ms`` even though the data is kept. Environment variables that start with
    ``excluded_env_prefix`` are not passed on. ``delay_ms`` applies to the first start only.
    """

    name: str
    command: tuple[str, ...]
    log_file: str
    stage: int = 0
    stop_ms: int = 10_000
    user: str | None = None
    data_dir: str | None = None
    may_kill: bool = True
    excluded_env_prefix: str | None = None
    delay_ms: int = 0
    extra: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class SupervisorPlan:
    """The processes to supervise. The plan is read again before each process start."""

    processes: tuple[ProcessSpec, ...]
    restart_min_ms: int
    restart_max_ms: int
    postgres_stop_ms: int

    def to_json(self) -> str:
        return json.dumps(asdict(self), indent=2) + "\n"

    @classmethod
    def load(cls, path: Path) -> SupervisorPlan:
        raw = json.loads(path.read_text())
        specs = tuple(
            ProcessSpec(**{**p, "command": tuple(p["command"]), "extra": tuple(p["extra"])})
            for p in raw.pop("processes")
        )
        return cls(processes=specs, **raw)

    def get_spec(self, name: str) -> ProcessSpec | None:
        return next((s for s in self.processes if s.name == name), None)


@dataclass(slots=True)
class ProcessState:
    """The state of a supervised process; ``process`` is None while it is not running."""

    process: ProcessHandle | None = None
    restarts: int = 0
    last_status: int | None = None
    adopted: bool = False
    quick_exits: int = 0
    """Number of exits since the last stable run that did not end with `EXIT_BAD_INPUT`."""

    def is_crash_looping(self) -> bool:
        stable = self.process is not None and self.process.is_alive() and self.process.age_s() >= STABLE_UPTIME_S
        threshold = CRASH_LOOP_EXITS - 1 if self.last_status == EXIT_BAD_INPUT else CRASH_LOOP_EXITS
        return self.quick_exits >= threshold and not stable

    def to_dict(self) -> dict[str, Any]:
        return {
            "process": self.process.to_dict() if self.process else None,
            "restarts": self.restarts,
            "last_status": self.last_status,
            "adopted": self.adopted,
            "quick_exits": self.quick_exits,
        }

    @property
    def is_alive(self) -> bool:
        return self.process is not None and self.process.is_alive()


@dataclass(slots=True)
class SupervisorState:
    """The content of state.json."""

    supervisor: ProcessHandle | None = None
    stopping: bool = False
    processes: dict[str, ProcessState] = field(default_factory=dict)

    def to_json(self) -> str:
        return json.dumps(
            {
                "supervisor": self.supervisor.to_dict() if self.supervisor else None,
                "stopping": self.stopping,
                "processes": {name: state.to_dict() for name, state in self.processes.items()},
            },
            indent=2,
        )

    @classmethod
    def load(cls, path: Path) -> SupervisorState:
        """Read the state. A missing or unreadable file means that no supervisor is running."""
        try:
            raw = json.loads(path.read_text())
            processes = {
                name: ProcessState(
                    ProcessHandle.from_dict(p["process"]),
                    int(p["restarts"]),
                    p["last_status"],
                    bool(p["adopted"]),
                    int(p.get("quick_exits", 0)),
                )
                for name, p in raw["processes"].items()
            }
            return cls(ProcessHandle.from_dict(raw["supervisor"]), bool(raw["stopping"]), processes)
        except OSError, ValueError, KeyError, TypeError, AttributeError:
            return cls()

    @property
    def is_alive(self) -> bool:
        return self.supervisor is not None and self.supervisor.is_alive()


class RunFiles:
    """The files in ``run/``."""

    def __init__(self, run: Path) -> None:
        self.lock = run / "lock"
        self.plan = run / "plan.json"
        self.state = run / "state.json"
        self.log = run / "supervisor.log"
