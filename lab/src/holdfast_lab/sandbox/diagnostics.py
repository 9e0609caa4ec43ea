"""Diagnosis of sandbox processes that crash and nodes that fail to join."""

import contextlib
import json
import os
import re
import time
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from holdfast.api.client import ClusterClient
from holdfast.core.model.errors import DcsUnavailableError, HostEnvironmentError
from holdfast.core.model.event import Event
from holdfast.core.model.node_report import NodeReport
from holdfast.core.model.server_view import ServerStatus
from holdfast.ha.health_checks import find_finding
from holdfast.ha.repair_backoff import REPAIR_FAILING
from holdfast.postgres.layout import InstanceLayout as ServerLayout
from holdfast.postgres.process import read_child_titles
from holdfast.postgres.startup_errors import find_recent_fatal_error
from holdfast.system.cpu_wait import list_process_tree
from holdfast_lab.sandbox.layout import ClusterFile, ClusterLayout
from holdfast_lab.sandbox.processes import find_postmaster
from holdfast_lab.sandbox.servers import make_plan
from holdfast_lab.sandbox.startup_progress import StallClock
from holdfast_lab.sandbox.supervisor_plan import SupervisorState
from holdfast_lab.timeouts import LocalTimeouts

FATAL_GRACE_S = 5.0
"""Time for the other nodes to start serving without a node that has a fatal problem."""
PROBLEM_TIMEOUT_S = 25.0
"""Time after which a problem is left to the operator. An automatic clone may fix it after 20 s."""
POLL_INTERVAL_S = 0.5
_RECENT_S = 15.0
"""Maximum age of a relevant error. Agents retry within 10 s, and a WAL receiver within 0.1 s."""
_MAX_EVENTS = 100
_TAIL_BYTES = 16_384
_RECENT_LINES = 50
_ERROR_PREFIX = "Error: "
_FATAL_ERRORS = re.compile(
    r"password authentication failed(?! for user \"holdfast_replication\")|"  # the primary's agent fixes this
    r"no pg_hba\.conf entry|permission denied|No space left|identifier differs|role \".*\" does not exist",
    re.IGNORECASE,
)
_TRANSIENT_ERRORS = re.compile(
    r"is starting up|is shutting down|not yet accepting|[Cc]onnection refused|due to administrator"
)

_IGNORED_ERRORS = re.compile(r"terminating walreceiver")
"""A terminated WAL receiver is a symptom, not a cause."""


@dataclass(frozen=True, slots=True)
class ProcessProblem:
    """The last error of a process; ``fatal`` if it will not go away without intervention."""

    process_name: str
    message: str
    log_file: Path
    fatal: bool = False

    def __str__(self) -> str:
        return f"{self.process_name}: {self.message}; see {self.log_file}"


class ClusterStartupError(HostEnvironmentError):
    """A cluster or one of its nodes failed to start."""

    def __init__(self, problem: ProcessProblem, prefix: str = "") -> None:
        super().__init__(f"{prefix}{problem}")
        self.problem = problem


@dataclass(frozen=True, slots=True)
class Diagnostics:
    """Finds problems in the supervisor's state, the event log and the log files of a sandbox."""

    client: ClusterClient
    layout: ClusterLayout
    file: ClusterFile
    read_supervisor_state: Callable[[], SupervisorState]

    async def find_problems(self, reports: Mapping[str, NodeReport | None]) -> tuple[ProcessProblem, ...]:
        """Return the current problems, crash loops first. An unavailable DCS or agent is not an error."""
        problems = list(self.find_crash_loops())
        for name, report in reports.items():
            if report is not None and (alarm := report.alarm or find_finding(report, {REPAIR_FAILING})) is not None:
                problems.append(ProcessProblem(name, f"ALARM: {alarm}", self.layout.agent_log(name)))
        known = {problem.process_name for problem in problems}
        stalled = [n for n, r in reports.items() if n not in known and r is not None and _is_stalled(r)]
        events: tuple[Event, ...] = ()
        if stalled:
            with contextlib.suppress(DcsUnavailableError):
                events = await self.client.dcs().read_events(_MAX_EVENTS)
        for name in stalled:
            if problem := self._find_agent_problem(name, events) or self._find_postgres_problem(name):
                problems.append(problem)
        return tuple(problems)

    def list_pids(self) -> list[int]:
        """Return the IDs of the supervisor and its descendants."""
        supervisor = self.read_supervisor_state().supervisor
        return [] if supervisor is None else list_process_tree(supervisor.pid)

    def list_states(self, reports: Mapping[str, NodeReport | None]) -> Iterator[Hashable]:
        """Yield values that change as long as a node advances towards serving."""
        for name, report in reports.items():
            if report is None:
                continue
            yield name, report.status, report.progress, None if report.streaming else report.replay_lsn
            if report.status is ServerStatus.STARTING and (postmaster := find_postmaster(self.layout.data_dir(name))):
                # During crash recovery, only the title of the startup process shows the position.
                titles = read_child_titles(postmaster.pid).values()
                yield from ((name, title) for title in titles if " startup" in title)

    def find_crash_loops(self) -> tuple[ProcessProblem, ...]:
        looping = {name: s for name, s in self.read_supervisor_state().processes.items() if s.is_crash_looping()}
        if not looping:
            return ()
        plan = make_plan(self.layout, self.file, LocalTimeouts())
        problems = []
        for name, state in looping.items():
            if spec := plan.get_spec(name):
                log = Path(spec.log_file)
                message = f"keeps exiting (exit status {state.last_status}): {read_last_error(log) or 'no output'}"
                problems.append(ProcessProblem(name, message, log, fatal=True))
        return tuple(problems)

    def _find_agent_problem(self, name: str, events: Iterable[Event]) -> ProcessProblem | None:
        since_ms = (time.time() - self._get_lookback_s()) * 1000
        failed = [e for e in events if (e.source, e.kind) == (name, "action.failed") and e.at_ms > since_ms]
        if not failed:
            return None
        detail = failed[-1].detail
        return ProcessProblem(name, f"{detail.get('action')} fails: {detail.get('error')}", self.layout.agent_log(name))

    def _find_postgres_problem(self, name: str) -> ProcessProblem | None:
        server = ServerLayout(self.layout.data_dir(name), self.layout.socket_dir(self.file, name), None)
        last_error = find_recent_fatal_error(server, self._get_lookback_s())
        if last_error is None or _IGNORED_ERRORS.search(last_error[0]):
            return None
        return ProcessProblem(name, f"PostgreSQL: {last_error[0]}", last_error[1])

    def _get_lookback_s(self) -> float:
        supervisor = self.read_supervisor_state().supervisor
        return _RECENT_S if supervisor is None else min(_RECENT_S, supervisor.age_s())


def _is_stalled(report: NodeReport) -> bool:
    """Return whether a node is neither primary nor streaming, and no clone or rewind is in progress."""
    return not report.streaming and report.status is not ServerStatus.PRIMARY and report.progress is None


def read_last_error(log: Path) -> str:
    """Return the last exit error in a log file, or else its last line.

    A restarted process may have appended to the file since the error.
    """
    try:
        with log.open("rb") as file:
            file.seek(max(0, os.fstat(file.fileno()).st_size - _TAIL_BYTES))
            lines = file.read().decode(errors="replace").strip().splitlines()
    except OSError:
        return ""
    if not lines:
        return ""
    for line in reversed(lines[-_RECENT_LINES:]):
        if line.startswith(_ERROR_PREFIX):
            return line.removeprefix(_ERROR_PREFIX)
    try:
        entry: Any = json.loads(lines[-1])
        return str(entry.get("error") or entry.get("event") or lines[-1])
    except json.JSONDecodeError, AttributeError:
        return lines[-1]


class StartupMonitor:
    """Reports each startup problem once, and fails if a problem persists."""

    def __init__(
        self, diagnostics: Diagnostics, progress: Callable[[str], None], fatal_grace_s: float = FATAL_GRACE_S
    ) -> None:
        self._diagnostics = diagnostics
        self._fatal_grace_s = fatal_grace_s
        self._progress = progress
        self._first_seen: dict[str, float] = {}
        self._reported: set[str] = set()
        self._next_poll_at = 0.0
        self.clock = StallClock(diagnostics.list_pids)
        self._persistent: tuple[ProcessProblem, ...] = ()

    async def poll(self, reports: Mapping[str, NodeReport | None], prefix: str = "") -> None:
        """Check for problems, at most every `POLL_INTERVAL_S`. Raises `ClusterStartupError` with ``prefix``."""
        now = time.monotonic()
        if now < self._next_poll_at:
            return
        self._next_poll_at = now + POLL_INTERVAL_S
        self.clock.advance(self._diagnostics.list_states(reports))
        problems = await self._diagnostics.find_problems(reports)
        self._persistent = tuple(problem for problem in problems if not _TRANSIENT_ERRORS.search(problem.message))
        persistent = {problem.process_name for problem in self._persistent}
        self._first_seen = {name: self._first_seen.get(name, now) for name in persistent}
        for problem in problems:
            fatal = problem.fatal or _FATAL_ERRORS.search(problem.message)
            limit_s = self._fatal_grace_s if fatal else PROBLEM_TIMEOUT_S
            lasted_s = now - self._first_seen.get(problem.process_name, now)
            if not fatal:
                lasted_s = min(lasted_s, self.clock.stalled_s)
            if problem.process_name in persistent and lasted_s >= limit_s:
                raise ClusterStartupError(problem, prefix)
            if problem.message not in self._reported:
                self._reported.add(problem.message)
                self._progress(str(problem))

    def raise_if_unresolved(self, prefix: str = "") -> None:
        """Raise `ClusterStartupError` if the last poll found a persistent problem."""
        for problem in self._persistent:
            raise ClusterStartupError(problem, prefix)
