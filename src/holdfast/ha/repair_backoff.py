"""Back-off and alarms for actions that fail, and for repairs that succeed without taking effect.

The rules request an action again for as long as it is needed, and the HA loop asks `ActionBackoff` before each attempt.
`holdfast.ha.repair_ladder` decides on another remedy when repetition does not help.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.cluster_state import EpochPhase
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.server_view import RESTART_REQUESTED
from holdfast.ha import actions as a
from holdfast.ha.discard_wal import is_removal_blocked
from holdfast.ha.observation import Observation
from holdfast.ha.state_table import GoalState, NodeDecision, ObservedState

REPAIR_FAILING: Final = "repair_failing"
PROMOTED_EXTERNALLY: Final = "promoted_externally"
ATTEMPTS_BEFORE_ALARM: Final = 4
"""A routine recovery can take several attempts, for example one start for each parameter change in the WAL."""
_MAX_REBUILD_DOUBLINGS: Final = 4

ActionType = type[a.Action]
_REPAIRS: Final[dict[ActionType, str]] = {
    a.Clone: "clone the primary",
    a.Rewind: "rewind the data directory",
    a.StartPostgres: "start PostgreSQL",
    a.Follow: "connect the standby to the primary",
}
"""Actions whose effect is that the node takes part in the cluster again, with their descriptions."""


@dataclass(slots=True)
class _Attempts:
    completed: int = 0
    failed: int = 0
    """Consecutive failures."""
    failed_copies: int = 0
    """Those failures that have loaded the source."""
    error: str | None = None
    """The most recent failure, unless it is reported elsewhere."""
    not_before_ms: int | None = None


class ActionBackoff:
    """The recent attempts of each kind of action on one node. Times are monotonic milliseconds."""

    def __init__(self, timeouts: Timeouts) -> None:
        self._timeouts = timeouts
        self._attempts: dict[ActionType, _Attempts] = {}
        self._phase: tuple[int, EpochPhase] | None = None
        self._steady_since_ms: int | None = None
        self._alarm: tuple[ActionType, int] | None = None

    def observe(self, o: Observation, decision: NodeDecision) -> None:
        """Forget past attempts once the node has been steady for a while. A new phase is never delayed by them."""
        phase = None if o.cluster_state is None else (o.cluster_state.epoch, o.cluster_state.phase)
        if phase != self._phase:
            self._phase = phase
            self._attempts = {kind: entry for kind, entry in self._attempts.items() if kind not in _REPAIRS}
        if decision.goal_state is GoalState.REINIT:
            self._forget_repairs_of_old_data()
        if not _is_steady(o, decision):
            self._steady_since_ms = None
        elif self._steady_since_ms is None:
            self._steady_since_ms = o.now_ms
        elif o.now_ms - self._steady_since_ms >= self._timeouts.hang_timeout_ms:
            # An action that is still being retried has a pause that has not ended, or has only just ended.
            recent_ms = o.now_ms - self._timeouts.hang_timeout_ms
            self._attempts = {kind: entry for kind, entry in self._attempts.items() if _is_retried(entry, recent_ms)}
            if self._alarm is not None and self._alarm[0] not in self._attempts:
                self._alarm = None

    def _forget_repairs_of_old_data(self) -> None:
        """Let a requested clone begin at once. It replaces what the attempts were about, and a failure cancels it."""
        self._attempts = {kind: entry for kind, entry in self._attempts.items() if kind not in _REPAIRS}
        if self._alarm is not None and self._alarm[0] in _REPAIRS:
            self._alarm = None

    def admit(self, kind: ActionType, now_ms: int) -> bool:
        """Return whether an action that a rule requests may be attempted now.

        A repair that is requested again after it has succeeded had no effect, so it too is delayed after some
        repetitions.
        """
        attempts = self._attempts.get(kind)
        if attempts is None:
            return True
        if attempts.not_before_ms is None:
            attempts.not_before_ms = now_ms + self._compute_repair_pause_ms(kind, attempts.completed)
            if attempts.not_before_ms > now_ms:
                self._alarm = kind, attempts.completed
        return now_ms >= attempts.not_before_ms

    def record_success(self, kind: ActionType) -> None:
        """Record that an action has completed without an error."""
        completed = self._attempts.pop(kind, _Attempts()).completed
        if kind in _REPAIRS:
            self._attempts[kind] = _Attempts(completed + 1)
        # A first copy disproves the earlier errors. Other repairs can succeed without effect, as in a crash loop.
        is_resolved = kind not in _REPAIRS or (kind is a.Clone and not completed)
        if is_resolved and self._alarm is not None and self._alarm[0] is kind:
            self._alarm = None

    def record_failure(self, kind: ActionType, now_ms: int, error: str | None, *, has_copied: bool = False) -> int:
        """Record a failure and return the pause in milliseconds. Without an ``error`` text it raises no alarm.

        ``has_copied`` marks a `CopyFailedError`. A node without usable files has no alternative to another copy.
        """
        attempts = self._attempts.setdefault(kind, _Attempts())
        pause_ms = self._compute_backoff_ms(attempts.failed)
        attempts.failed += 1
        attempts.failed_copies += has_copied
        is_futile = has_copied and attempts.failed_copies > 1
        if is_futile:
            pause_ms = self._compute_repair_pause_ms(a.Clone, attempts.failed_copies)
        attempts.error = error
        attempts.not_before_ms = now_ms + pause_ms
        if (is_futile or attempts.failed > ATTEMPTS_BEFORE_ALARM) and error is not None:
            self._alarm = kind, attempts.failed
        return pause_ms

    def is_reported(self, kind: ActionType, error: str) -> bool:
        """Return whether the alarm already names this failure."""
        attempts = self._attempts.get(kind)
        return self._alarm is not None and self._alarm[0] is kind and attempts is not None and attempts.error == error

    @property
    def alarm(self) -> tuple[ActionType, int] | None:
        """The action that the alarm is about and its number of attempts; None without an alarm."""
        return self._alarm

    def describe(self, server_error: str | None) -> Finding:
        """Return the alarm. Its cause is the action's last failure or else ``server_error``, from the server log."""
        assert self._alarm is not None
        kind, count = self._alarm
        cause = self._attempts.get(kind, _Attempts()).error or server_error or "the server log shows no error"
        purpose = _REPAIRS.get(kind, f"perform {kind.__name__}")
        hint = "Run `holdfast check setup` on this host. The agent keeps trying, with growing pauses"
        if kind in (a.StartPostgres, a.Follow):
            hint += "; `holdfast node reinit` replaces the files of a standby"
        return Finding(
            REPAIR_FAILING,
            Severity.ALARM,
            "the agent cannot repair the node",
            f"Attempts to {purpose} without effect: {count}. Cause: {cause.rstrip('.')}.",
            f"{hint}.",
        )

    def _compute_repair_pause_ms(self, kind: ActionType, completed: int) -> int:
        if kind is a.Clone and completed:  # it loads the primary, and a second copy is rarely better than the first
            return self._timeouts.rejoin_timeout_ms << min(completed - 1, _MAX_REBUILD_DOUBLINGS)
        return (
            self._compute_backoff_ms(completed - ATTEMPTS_BEFORE_ALARM - 1) if completed > ATTEMPTS_BEFORE_ALARM else 0
        )

    def _compute_backoff_ms(self, times: int) -> int:
        return min(self._timeouts.min_retry_delay_ms << min(times, 32), self._timeouts.max_retry_delay_ms)


def _is_retried(attempts: _Attempts, recent_ms: int) -> bool:
    return attempts.failed > 0 and attempts.not_before_ms is not None and attempts.not_before_ms >= recent_ms


def _is_steady(o: Observation, decision: NodeDecision) -> bool:
    if decision.observed_state is ObservedState.ATTACHED:
        return o.server.streaming
    return decision.observed_state in (
        ObservedState.BARRIER_WRITTEN,
        ObservedState.BARRIER_REPLICATED,
        ObservedState.WRITABLE,
    )


def find_blocked_rebuild(o: Observation) -> Iterator[Finding]:
    """Yield an alarm if this standby must be rewound, and cannot be without the operator."""
    if o.cluster_state is None or o.server.streaming or not is_removal_blocked(o, o.cluster_state):
        return
    if o.is_on_leader_history() is False:
        yield describe_blocked_rebuild("Its WAL has diverged")


def describe_blocked_rebuild(cause: str) -> Finding:
    """Return the alarm of a standby that the quorum cannot release. ``cause`` is a sentence without its period."""
    return Finding(
        "rebuild_blocked",
        Severity.ALARM,
        "the standby must be rebuilt, but the quorum cannot do without it",
        f"{cause}. Under durability=strict, its copy of the acknowledged commits is not discarded.",
        "Restore another standby, or run `holdfast config policy set durability=degrading`, which lets the primary "
        "continue without this one while it is rebuilt. Set durability=strict again once it streams.",
    )


def find_external_changes(o: Observation) -> Iterator[Finding]:
    """Yield an alarm for each change made outside Holdfast that the agent has to undo."""
    when = "after `holdfast resume`" if o.policy.paused else "automatically"
    if o.has_foreign_wal:
        yield Finding(
            PROMOTED_EXTERNALLY,
            Severity.ALARM,
            "the standby was promoted outside Holdfast",
            "It cannot take part in a failover, because its WAL has diverged from the cluster's. A primary that was "
            "started on an earlier snapshot of its data is treated likewise.",
            f"It is stopped, captured and rejoined {when}. Use `holdfast switchover` to change the primary.",
        )
    elif o.server.restart_reason is not None and o.server.restart_reason != RESTART_REQUESTED:
        detail = f"{o.server.restart_reason[0].upper()}{o.server.restart_reason[1:]}."
        hint = f"The agent restarts it {when}."
        yield Finding("restart_required", Severity.ALARM, "PostgreSQL must be restarted", detail, hint)
