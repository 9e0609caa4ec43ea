"""Quarantine of statements that crashed a server, shared by both ports of a proxy.

The proxy remembers the statement of each backend that it loses. When an agent attributes a crash to one of those
backends, that statement is put on probation or refused. Fingerprints are computed only while one is quarantined.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Protocol

from pydantic import JsonValue

from holdfast.core.config.policy import DEFAULT_POLICY, Policy, QuarantineMode
from holdfast.core.model.crash import CrashReport
from holdfast.core.model.proxy_status import QuarantineStatus
from holdfast.core.model.quarantine import QuarantinedQuery, QuarantineState
from holdfast.core.model.role_lookup import truncate_name
from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.startup import StartupMessage
from holdfast.core.quarantine_rules import add_crash, is_expired, pass_probation
from holdfast.core.sql.fingerprint import READ_BYTES_MAX, fingerprint, has_data_statement
from holdfast.proxy.admission.admission import Admission, AdmissionFuture
from holdfast.proxy.admission.limiter import Permit
from holdfast.proxy.admission.probation import Probation
from holdfast.proxy.clock import clock_ms
from holdfast.proxy.routing.route_cache import OptionalFeature
from holdfast.proxy.routing.router import ServerTarget
from holdfast.system import schedule

EXPIRY_INTERVAL_S = 1.0
LOST_STATEMENTS_MAX = 20_000
MATCH_WINDOW_MS = 120_000
"""Longest time between the loss of a backend and its crash report, in either order. Process IDs are reused."""
FINGERPRINTS_MAX = 200
"""Distinct texts fingerprinted per crash. Each costs up to 0.1 ms while clients wait."""
WAITING_MAX = 1000
"""Maximum number of sessions queued for one quarantined query."""
PROMPT_REFUSALS_MAX = 10
RETRY_MS = 1000
"""Retry delay suggested to a rejected client, before jitter."""

SQLSTATE_QUARANTINED = "53400"
"""configuration_limit_exceeded (PostgreSQL manual, appendix A)."""

QuarantineChange = Callable[[QuarantinedQuery | None], QuarantinedQuery | None]
"""Function from the current record of a query to the new one. None stands for no record."""
PublishChange = Callable[[str, QuarantineChange], None]
RecordQuarantineEvent = Callable[[str, int, str | None, dict[str, JsonValue]], None]
"""Callback that receives the kind, epoch, rule and detail of an event."""


class PermitHolder(Protocol):
    """The session that holds an admission permit."""

    login: StartupMessage

    def get_running_statement(self) -> tuple[bytes, float] | None:
        """Return the text of the running statement and its monotonic start time in milliseconds."""


@dataclass(slots=True, eq=False)
class QuarantinePermit:
    """A session's admission to run a quarantined query (``entry``), or its wait for admission (``future``)."""

    entry: _QuarantineEntry | None = None
    since_ms: float = 0
    is_executed: bool = False
    """False if the statement is only prepared."""
    future: AdmissionFuture | None = None
    timer: asyncio.TimerHandle | None = None


@dataclass(slots=True, eq=False)
class _QuarantineEntry:
    query: QuarantinedQuery
    probation: Probation
    queue: deque[QuarantinePermit] = field(default_factory=deque)
    refused: int = 0
    refused_ms: float = 0
    rapid_refusals: int = 0
    """Consecutive refusals that were less than `RETRY_MS` apart."""
    wanted_until_ms: float = 0
    """Time until which a session that could not wait is expected to try again."""


@dataclass(frozen=True, slots=True)
class _LostStatement:
    """A statement that was interrupted by the loss of its backend. Times are monotonic."""

    target: ServerTarget
    pid: int
    login: tuple[str, str]
    sql: bytes
    began_ms: float
    lost_ms: float
    has_quit: bool

    def matches(self, report: CrashReport) -> bool:
        return _is_attributed(report, self.target.node, self.pid, self.has_quit)


def _is_attributed(report: CrashReport, node: str, pid: int, has_quit: bool) -> bool:
    is_refuted = has_quit and report.backend.rule == "quarantine.crashed"  # the log can be forged
    return (node, pid) == (report.node, report.backend.pid) and not is_refuted


class Quarantine(OptionalFeature):
    """The quarantined queries and the sessions that run or wait for them."""

    def __init__(
        self,
        admission: Admission | None = None,
        publish_change: PublishChange = lambda key, change: None,
        record_event: RecordQuarantineEvent = lambda kind, epoch, rule, detail: None,
        has_primary: Callable[[], bool] = lambda: True,
    ) -> None:
        """Create the quarantine. ``admission`` is the read-write port's; ``publish_change`` informs other proxies."""
        super().__init__()
        self._admission = admission or Admission()
        self._publish_change = publish_change
        self._record_event = record_event
        self._has_primary = has_primary
        self._policy: Policy = DEFAULT_POLICY
        self._queries: dict[str, QuarantinedQuery] = {}
        self._entries: dict[str, _QuarantineEntry] = {}
        self._lost_statements: deque[_LostStatement] = deque(maxlen=LOST_STATEMENTS_MAX)
        self._unmatched_reports: dict[str, tuple[CrashReport, float]] = {}
        """By node, the report whose backend has not been lost yet, and its time of arrival."""
        self._last_reports: dict[str, tuple[CrashReport, float]] = {}
        """By node, the last report and its Unix time of arrival, whatever the policy."""

    def apply_policy(self, policy: Policy) -> None:
        self._policy = policy
        self._sync_entries()

    def put_query(self, query: QuarantinedQuery) -> None:
        self._queries[query.id] = query
        self._sync_entries()

    def remove_query(self, key: str) -> None:
        if self._queries.pop(key, None) is not None:
            self._sync_entries()

    def replace_queries(self, queries: Iterable[QuarantinedQuery]) -> None:
        self._queries = {query.id: query for query in queries}
        self._sync_entries()

    def _sync_entries(self) -> None:
        """Match the entries to the records and the policy, and wake the waiters of released queries."""
        active = {key: s for key, s in self._queries.items() if s.is_restricted and self._policy.quarantines_queries}
        for key in self._entries.keys() - active.keys():
            entry = self._entries.pop(key)
            for quarantine_permit in entry.queue:
                _resolve_waiter(quarantine_permit, None)
        for key, query in active.items():
            existing = self._entries.get(key)
            if existing is None or query.crashes != existing.query.crashes:
                queue, refused = (
                    (existing.queue, existing.refused) if existing is not None else (deque[QuarantinePermit](), 0)
                )
                existing = self._entries[key] = _QuarantineEntry(
                    query, Probation(query.sessions, clock_ms()), queue, refused
                )
                if self._admission.group.count > 1:
                    existing.probation.share = 0
                    existing.probation.sessions *= self._admission.group.count  # only one worker has counted them
                    self._admission.group.needs_share.set()
                if query.memory_bytes:  # just after a promotion, the agent may be too busy to enforce the limit in time
                    existing.probation.suspend(clock_ms())
            existing.query = query
            self._admit_waiters(existing)
        self.is_enabled = bool(self._entries)

    def list_probations(self) -> list[tuple[str, Probation, int]]:
        """Return the ID, the probation and the number of waiting sessions of each query."""
        now_ms = clock_ms()
        return [(key, e.probation, len(e.queue) + (now_ms < e.wanted_until_ms)) for key, e in self._entries.items()]

    def set_share(self, key: str, share: int) -> None:
        """Apply this worker's share of a query's concurrency limit."""
        self._entries[key].probation.share = share
        self._admit_waiters(self._entries[key])

    def is_quarantined(self, sql: bytes, login: StartupMessage) -> bool:
        return self.is_enabled and self._find_entry(sql, login) is not None

    def has_crashed(self, node: str, pid: int, connected_at_s: float, has_quit: bool) -> bool:
        """Return whether a crash is attributed to a backend that began at the Unix time ``connected_at_s``."""
        report, arrived_at_s = self._last_reports.get(node, (None, 0))
        return report is not None and arrived_at_s >= connected_at_s and _is_attributed(report, node, pid, has_quit)

    def _find_entry(self, sql: bytes, login: StartupMessage) -> _QuarantineEntry | None:
        entry = self._entries.get(fingerprint(sql).id)
        return entry if entry is not None and entry.query.applies_to(login.user, login.database) else None

    def request_admission(
        self,
        quarantine_permit: QuarantinePermit,
        sql: bytes | None,
        login: StartupMessage,
        permit: Permit,
        *,
        may_wait: bool,
        is_executed: bool,
        is_first: bool = False,
    ) -> AdmissionFuture | m.ErrorReport | None:
        """Return None if the statement may run, a future if it must wait, or an error if it is rejected.

        ``is_executed`` is true if the message executes the statement. ``is_first`` is true if no part of its batch has
        been sent to the server.
        """
        entry = self._find_entry(sql, login) if sql is not None else None
        if entry is None:
            return None
        if quarantine_permit.entry is entry:
            quarantine_permit.is_executed |= is_executed
            if is_first:  # exclude time spent waiting for admission or a server
                quarantine_permit.since_ms = clock_ms()
            return None
        if entry.query.state is QuarantineState.REFUSED:
            return self._refuse(entry, quarantine_permit, may_wait=may_wait)
        if quarantine_permit.entry is not None:
            return None  # a batch holds only one quarantine permit
        if entry.probation.has_capacity and not entry.queue:
            _admit(quarantine_permit, entry, is_executed=is_executed)
            return None
        if not may_wait or len(entry.queue) >= WAITING_MAX:
            entry.wanted_until_ms = clock_ms() + 2 * RETRY_MS
            entry.refused += 1
            return _build_probation_error(entry.query)
        loop = asyncio.get_running_loop()
        quarantine_permit.future = loop.create_future()
        quarantine_permit.is_executed = is_executed
        wait_s = self._admission.queue_timeout_ms(permit.traffic_class) / 1000
        quarantine_permit.timer = loop.call_later(wait_s, partial(self._on_wait_timeout, entry, quarantine_permit))
        entry.queue.append(quarantine_permit)
        return quarantine_permit.future

    def _refuse(
        self, entry: _QuarantineEntry, permit: QuarantinePermit, *, may_wait: bool
    ) -> AdmissionFuture | m.ErrorReport:
        """Refuse a statement, with a delay if clients keep retrying it. Each retry usually costs a login."""
        entry.refused += 1
        entry.rapid_refusals = entry.rapid_refusals + 1 if clock_ms() - entry.refused_ms < RETRY_MS else 1
        entry.refused_ms = clock_ms()
        error = _build_blocked_error(entry.query, self._policy.quarantine_duration_s)
        if entry.rapid_refusals <= PROMPT_REFUSALS_MAX or not may_wait:
            return error
        loop = asyncio.get_running_loop()
        permit.future = loop.create_future()
        permit.timer = loop.call_later(RETRY_MS / 2 / 1000, _resolve_waiter, permit, error)
        return permit.future

    def _on_wait_timeout(self, entry: _QuarantineEntry, quarantine_permit: QuarantinePermit) -> None:
        if quarantine_permit in entry.queue:
            entry.queue.remove(quarantine_permit)
            entry.refused += 1
            _resolve_waiter(quarantine_permit, _build_probation_error(entry.query))

    def on_batch_end(self, quarantine_permit: QuarantinePermit, *, failed: bool) -> None:
        """Release the permit after its batch, and count a successful execution toward the end of probation."""
        entry = quarantine_permit.entry
        quarantine_permit.entry = None
        if entry is None:
            return
        if failed or not quarantine_permit.is_executed:
            entry.probation.release()
        elif entry.probation.complete(clock_ms() - quarantine_permit.since_ms, clock_ms()) and self._is_current(entry):
            self._apply_change(
                entry.query.id, lambda existing: None if existing is None else pass_probation(existing, _wall_ms())
            )
            self._record_query_event("quarantine.released", entry.query, "quarantine.probation-passed")
            return
        self._admit_waiters(entry)

    def release(self, quarantine_permit: QuarantinePermit) -> None:
        """Cancel the wait or release the permit, without counting toward the end of probation."""
        for entry in self._entries.values():
            if quarantine_permit.future is not None and quarantine_permit in entry.queue:
                entry.queue.remove(quarantine_permit)
        if quarantine_permit.timer is not None:
            quarantine_permit.timer.cancel()
        quarantine_permit.future = quarantine_permit.timer = None
        released_entry = quarantine_permit.entry
        quarantine_permit.entry = None
        if released_entry is not None:
            released_entry.probation.release()
            self._admit_waiters(released_entry)

    def _is_current(self, entry: _QuarantineEntry) -> bool:
        return self._entries.get(entry.query.id) is entry

    def _admit_waiters(self, entry: _QuarantineEntry) -> None:
        if not self._is_current(entry):
            return  # its queue now belongs to the probation after a later crash
        while entry.queue and (entry.probation.has_capacity or entry.query.state is QuarantineState.REFUSED):
            permit = entry.queue.popleft()
            if permit.future is None or permit.future.done():
                continue
            if entry.query.state is QuarantineState.REFUSED:
                entry.refused += 1
                _resolve_waiter(permit, _build_blocked_error(entry.query, self._policy.quarantine_duration_s))
            else:
                _admit(permit, entry, is_executed=permit.is_executed)
                _resolve_waiter(permit, None)

    def record_lost_statement(self, target: ServerTarget, pid: int, permit: Permit, has_quit: bool) -> None:
        """Remember the statement that backend ``pid`` was executing when its connection was lost."""
        holder: PermitHolder | None = permit.holder
        running = holder.get_running_statement() if holder is not None else None
        if holder is None or running is None or not self._policy.quarantines_queries:
            return
        login = truncate_name(holder.login.user), truncate_name(holder.login.database)
        # One byte more than a fingerprint reads, so that it still sees that the text was longer.
        statement = _LostStatement(
            target, pid, login, running[0][: READ_BYTES_MAX + 1], running[1], clock_ms(), has_quit
        )
        self._lost_statements.append(statement)
        for entry in self._entries.values():  # an agent may have terminated the backend at its memory limit
            is_limited = entry.query.memory_bytes and entry.probation.in_flight
            if is_limited and self._find_entry(statement.sql, holder.login) is entry:
                entry.probation.suspend(statement.lost_ms)
        report, _ = self._unmatched_reports.get(target.node, (None, 0))
        if report is not None and statement.matches(report):
            self._quarantine(statement, report)

    def on_crash_report(self, report: CrashReport, *, is_recent: bool = True) -> None:
        """Quarantine the statement of the reported backend, if that backend served this proxy.

        A recent report also applies to a backend that is lost later: a backend can outlive its postmaster.
        """
        self._last_reports[report.node] = report, time.time()
        statement = next((lost for lost in reversed(self._lost_statements) if lost.matches(report)), None)
        if statement is not None:
            self._quarantine(statement, report)
        elif is_recent:
            self._unmatched_reports[report.node] = report, clock_ms()

    def _quarantine(self, statement: _LostStatement, report: CrashReport) -> None:
        texts = Counter(lost.sql for lost in self._lost_statements if lost.target.node == report.node)
        self._lost_statements = deque(
            (lost for lost in self._lost_statements if lost.target.node != report.node), LOST_STATEMENTS_MAX
        )
        self._unmatched_reports.pop(report.node, None)
        if not has_data_statement(statement.sql):
            return  # restricting COMMIT would stop every transaction
        query_fingerprint = fingerprint(statement.sql)
        is_refused = self._policy.quarantine is QuarantineMode.REFUSED or report.backend.is_sudden
        new = QuarantinedQuery(
            id=query_fingerprint.id,
            text=query_fingerprint.text,
            epochs=(statement.target.epoch,),
            state=QuarantineState.REFUSED if is_refused else QuarantineState.PROBATION,
            rule="quarantine.memory-sudden" if report.backend.is_sudden else report.backend.rule,
            sessions=sum(
                n for sql, n in texts.most_common(FINGERPRINTS_MAX) if fingerprint(sql).id == query_fingerprint.id
            )
            or 1,
            runtime_ms=round(statement.lost_ms - statement.began_ms),
            at_ms=_wall_ms(),
            crashes=(report.id,),
            evidence=f"on {report.node}, {report.backend.detail}",
            memory_bytes=report.backend.memory_bytes,
            logins=(statement.login,),
        )
        query = self._apply_change(query_fingerprint.id, partial(add_crash, new=new)) or new
        self._record_query_event("quarantine.added", query, query.rule)

    def _apply_change(self, key: str, change: QuarantineChange) -> QuarantinedQuery | None:
        """Apply a change locally at once, and publish it to the other proxies."""
        query = change(self._queries.get(key))
        if query is not None:
            self.put_query(query)
        else:
            self.remove_query(key)
        self._publish_change(key, change)
        return query

    def _record_query_event(self, kind: str, query: QuarantinedQuery, rule: str) -> None:
        detail: dict[str, JsonValue] = {
            "query": query.id,
            "statement": query.text,
            "sessions": query.sessions,
            "runtime_ms": query.runtime_ms,
            "state": query.state.value,
        }
        self._record_event(kind, query.epochs[-1], rule, detail)

    async def run(self) -> None:
        """Expire records, suspensions and interrupted statements until cancelled. This does not depend on the DCS."""
        async for _ in schedule.every(EXPIRY_INTERVAL_S):
            oldest_ms = clock_ms() - MATCH_WINDOW_MS
            while self._lost_statements and self._lost_statements[0].lost_ms < oldest_ms:
                self._lost_statements.popleft()
            self._unmatched_reports = {
                node: unmatched for node, unmatched in self._unmatched_reports.items() if unmatched[1] >= oldest_ms
            }
            for entry in self._entries.values():
                if entry.query.memory_bytes and not self._has_primary():  # a slow failover must not use up the delay
                    entry.probation.extend_suspension(clock_ms())
                entry.probation.resume_if_due(clock_ms())
                self._admit_waiters(entry)
            for query in list(self._queries.values()):
                if self._keep_unless_expired(query) is None:
                    self._apply_change(query.id, self._keep_unless_expired)
                    if query.is_restricted:
                        self._record_query_event("quarantine.released", query, "quarantine.expired")

    def _keep_unless_expired(self, existing: QuarantinedQuery | None) -> QuarantinedQuery | None:
        duration_ms = 1000 * self._policy.quarantine_duration_s
        return None if existing is None or is_expired(existing, _wall_ms(), duration_ms) else existing

    def status(self) -> list[QuarantineStatus]:
        """Describe the quarantined queries without their text, because the status page needs no token."""
        return [
            {
                "id": entry.query.id,
                "state": entry.query.state.value,
                "rule": entry.query.rule,
                "epochs": list(entry.query.epochs),
                "limit": 0 if entry.query.state is QuarantineState.REFUSED else entry.probation.limit,
                "in_flight": entry.probation.in_flight,
                "waiting": len(entry.queue),
                "refused": entry.refused,
            }
            for entry in self._entries.values()
        ]


def _admit(quarantine_permit: QuarantinePermit, entry: _QuarantineEntry, *, is_executed: bool) -> None:
    entry.probation.admit()
    quarantine_permit.entry = entry
    quarantine_permit.since_ms = clock_ms()
    quarantine_permit.is_executed = is_executed


def _resolve_waiter(quarantine_permit: QuarantinePermit, report: m.ErrorReport | None) -> None:
    future = quarantine_permit.future
    quarantine_permit.future = None
    if quarantine_permit.timer is not None:
        quarantine_permit.timer.cancel()
        quarantine_permit.timer = None
    if future is not None and not future.done():
        future.set_result(report)


def _build_probation_error(query: QuarantinedQuery) -> m.ErrorReport:
    retry_ms = round(RETRY_MS * (0.5 + random.random()))
    return m.error(
        SQLSTATE_QUARANTINED,
        f"statement {query.id} is on probation after a server crash and cannot be admitted now",
        detail=f"query={query.id} state=probation retry_after_ms={retry_ms}",
        hint=f"Nothing was executed. Try again in {retry_ms} ms, or lift the restriction with "
        f"`holdfast traffic quarantine release {query.id}`.",
    )


def _build_blocked_error(query: QuarantinedQuery, quarantine_duration_s: int) -> m.ErrorReport:
    remaining_s = max(1, round(quarantine_duration_s - (_wall_ms() - query.at_ms) / 1000))
    expiry = (
        "The operator has made the ban permanent." if query.is_permanent else f"The ban expires in {remaining_s} s."
    )
    return m.error(
        SQLSTATE_QUARANTINED,
        f"statement {query.id} is refused because a server crash was attributed to it",
        detail=f"query={query.id} state=refused",
        hint=f"Nothing was executed. {expiry} To lift it, run `holdfast traffic quarantine release {query.id}`.",
    )


def _wall_ms() -> float:
    return time.time() * 1000
