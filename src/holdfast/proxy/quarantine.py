"""Quarantine of statements that crashed a server, shared by both ports of a proxy.

The proxy remembers the statement of each backend that it loses. When an agent attributes a crash to one of those
backends, that statement is put on probation. Fingerprints are computed only while a statement is quarantined.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Protocol

from pydantic import JsonValue

from holdfast.core.admission.gate import Permit
from holdfast.core.admission.quarantine import Trial
from holdfast.core.admission.suspicion import add_crash, is_over, proven
from holdfast.model.crash import CrashReport
from holdfast.model.policy import DEFAULT_POLICY, Policy, Quarantining
from holdfast.model.suspect import Standing, Suspect
from holdfast.proxy.admission import Admission, Waiting
from holdfast.proxy.footing import Switched
from holdfast.proxy.routing import Target
from holdfast.wire import messages as m
from holdfast.wire.fingerprint import READ_BYTES_MAX, does_work, fingerprint

EXPIRY_INTERVAL_S = 1.0
LOST_MAX = 20_000
"""Interrupted statements that are remembered."""
MATCH_WINDOW_MS = 120_000
"""Longest time between the loss of a backend and its crash report, in either order. Process IDs are reused."""
FINGERPRINTS_MAX = 200
"""Distinct texts fingerprinted per crash. Each costs up to 0.1 ms while clients wait."""
WAITING_MAX = 1000
"""Sessions that wait for one suspect; more are refused."""
RETRY_MS = 1000
"""After which a refused client may try again, before jitter."""

REFUSED = "53400"
"""configuration_limit_exceeded (PostgreSQL manual, appendix A)."""

Change = Callable[[Suspect | None], Suspect | None]
"""Makes a record what it is to be; None: there is none."""
Update = Callable[[str, Change], None]
Tell = Callable[[str, int, str | None, dict[str, JsonValue]], None]
"""Told the kind of an entry of the journal, the epoch, the rule, and its details."""


class Holder(Protocol):
    """Whose a permit is."""

    def in_flight(self) -> tuple[bytes, float] | None:
        """The text of the statement that the server works on, and since when (monotonic, milliseconds)."""


@dataclass(slots=True, eq=False)
class Custody:
    """What one session has to do with the quarantine: nothing, a suspect let in, or one that waits to be."""

    cell: _Cell | None = None
    since_ms: float = 0
    is_run: bool = False
    """It is executed, not only prepared."""
    waiting: Waiting | None = None
    timer: asyncio.TimerHandle | None = None


@dataclass(slots=True, eq=False)
class _Cell:
    """One suspect that is held."""

    suspect: Suspect
    trial: Trial
    line: deque[Custody] = field(default_factory=deque)
    refused: int = 0


@dataclass(frozen=True, slots=True)
class _LostStatement:
    """A statement that was interrupted by the loss of its backend. Times are monotonic."""

    target: Target
    pid: int
    sql: bytes
    began_ms: float
    lost_ms: float

    def matches(self, report: CrashReport) -> bool:
        if self.target.node != report.node:
            return False
        wanted = report.backend.fingerprint
        return self.pid == report.backend.pid if wanted is None else fingerprint(self.sql).id == wanted


class Quarantine(Switched):
    """The suspects, for all ports."""

    def __init__(
        self,
        admission: Admission | None = None,
        update: Update = lambda key, change: None,
        tell: Tell = lambda kind, epoch, rule, detail: None,
    ) -> None:
        """``admission`` is the writable port's. ``update`` makes a change known to all proxies."""
        super().__init__()
        self._admission = admission or Admission()
        self._update = update
        self._tell = tell
        self._policy: Policy = DEFAULT_POLICY
        self._suspects: dict[str, Suspect] = {}
        self._cells: dict[str, _Cell] = {}
        self._lost: deque[_LostStatement] = deque(maxlen=LOST_MAX)
        self._unmatched: dict[str, tuple[CrashReport, float]] = {}
        """By node, the report whose backend has not been lost yet, and its time of arrival."""

    # what is known of suspects

    def policy_is(self, policy: Policy) -> None:
        """A policy is in force."""
        self._policy = policy
        self._hold()

    def heard(self, suspect: Suspect) -> None:
        """The record of a suspect is this now."""
        self._suspects[suspect.id] = suspect
        self._hold()

    def forgotten(self, key: str) -> None:
        """There is no record of it any more."""
        if self._suspects.pop(key, None) is not None:
            self._hold()

    def are(self, suspects: Iterable[Suspect]) -> None:
        """These are all."""
        self._suspects = {suspect.id: suspect for suspect in suspects}
        self._hold()

    @property
    def _is_wanted(self) -> bool:
        return self._policy.admission and self._policy.quarantine is not Quarantining.OFF

    def _hold(self) -> None:
        """Hold those that are to be held, and let go of the others."""
        held = {key: s for key, s in self._suspects.items() if s.is_held} if self._is_wanted else {}
        for key in self._cells.keys() - held.keys():
            cell = self._cells.pop(key)
            for custody in cell.line:
                _answer(custody, None)
        for key, suspect in held.items():
            known = self._cells.get(key)
            if known is None or suspect.crashes != known.suspect.crashes:
                line, refused = (known.line, known.refused) if known is not None else (deque[Custody](), 0)
                known = self._cells[key] = _Cell(suspect, Trial(suspect.sessions, _now_ms()), line, refused)
            known.suspect = suspect
            self._let_in(known)
        self.is_on = bool(self._cells)

    # statements

    def holds(self, sql: bytes) -> bool:
        """Whether it is a suspect."""
        return self.is_on and fingerprint(sql).id in self._cells

    def ask(
        self,
        custody: Custody,
        sql: bytes | None,
        permit: Permit,
        *,
        may_wait: bool,
        is_run: bool,
        is_first: bool = False,
    ) -> Waiting | m.Report | None:
        """Whether a statement may go on (None), must wait, or is refused.

        ``is_run``: it is executed by this message. ``is_first``: the server has got nothing of its batch yet.
        """
        cell = self._cells.get(fingerprint(sql).id) if sql is not None else None
        if cell is None:
            return None
        if custody.cell is cell:
            custody.is_run |= is_run
            if is_first:  # let in here, it had to wait for a place or a server
                custody.since_ms = _now_ms()
            return None
        if cell.suspect.standing is Standing.REFUSED:
            cell.refused += 1
            return _report_refused(cell.suspect, self._policy.quarantine_s)
        if custody.cell is not None:
            return None  # two suspects in one batch: one at a time is enough
        if cell.trial.has_room and not cell.line:
            _enter(custody, cell, is_run=is_run)
            return None
        if not may_wait or len(cell.line) >= WAITING_MAX:
            cell.refused += 1
            return _report_alone(cell.suspect)
        loop = asyncio.get_running_loop()
        custody.waiting = loop.create_future()
        custody.is_run = is_run
        wait_s = self._admission.wait_max_ms(permit.traffic_class) / 1000
        custody.timer = loop.call_later(wait_s, partial(self._overdue, cell, custody))
        cell.line.append(custody)
        return custody.waiting

    def _overdue(self, cell: _Cell, custody: Custody) -> None:
        if custody in cell.line:
            cell.line.remove(custody)
            cell.refused += 1
            _answer(custody, _report_alone(cell.suspect))

    def ended(self, custody: Custody, *, failed: bool) -> None:
        """The batch with the suspect is done."""
        cell, custody.cell = custody.cell, None
        if cell is None:
            return
        if failed or not custody.is_run:
            cell.trial.left()
        elif cell.trial.ended(_now_ms() - custody.since_ms, _now_ms()) and self._is_current(cell):
            self._change(cell.suspect.id, lambda known: None if known is None else proven(known, _wall_ms()))
            self._told("suspect.released", cell.suspect, "suspect.harmless")
            return
        self._let_in(cell)

    def left(self, custody: Custody) -> None:
        """The session does not wait any more, or its statement has ended in a way that proves nothing."""
        for cell in self._cells.values():
            if custody.waiting is not None and custody in cell.line:
                cell.line.remove(custody)
        if custody.timer is not None:
            custody.timer.cancel()
        custody.waiting = custody.timer = None
        left, custody.cell = custody.cell, None
        if left is not None:
            left.trial.left()
            self._let_in(left)

    def _is_current(self, cell: _Cell) -> bool:
        return self._cells.get(cell.suspect.id) is cell

    def _let_in(self, cell: _Cell) -> None:
        while cell.line and (cell.trial.has_room or cell.suspect.standing is Standing.REFUSED):
            custody = cell.line.popleft()
            if custody.waiting is None or custody.waiting.done():
                continue
            if cell.suspect.standing is Standing.REFUSED:
                cell.refused += 1
                _answer(custody, _report_refused(cell.suspect, self._policy.quarantine_s))
            else:
                _enter(custody, cell, is_run=custody.is_run)
                _answer(custody, None)

    # losses

    def lost(self, target: Target, pid: int, permit: Permit) -> None:
        """Remember the statement that backend ``pid`` was executing when its connection was lost."""
        holder: Holder | None = permit.holder
        found = holder.in_flight() if holder is not None else None
        if found is None or not self._is_wanted:
            return
        # One byte more than a fingerprint reads, so that it still sees that the text was longer.
        statement = _LostStatement(target, pid, found[0][: READ_BYTES_MAX + 1], found[1], _now_ms())
        self._lost.append(statement)
        report, _ = self._unmatched.get(target.node, (None, 0))
        if report is not None and statement.matches(report):
            self._quarantine(statement, report)

    def crashed(self, report: CrashReport, *, is_recent: bool = True) -> None:
        """Quarantine the statement of the reported backend, if that backend served this proxy.

        A recent report also applies to a backend that is lost later: a backend can outlive its postmaster.
        """
        statement = next((lost for lost in reversed(self._lost) if lost.matches(report)), None)
        if statement is not None:
            self._quarantine(statement, report)
        elif is_recent:
            self._unmatched[report.node] = report, _now_ms()

    def _quarantine(self, statement: _LostStatement, report: CrashReport) -> None:
        texts = Counter(lost.sql for lost in self._lost if lost.target.node == report.node)
        self._lost = deque((lost for lost in self._lost if lost.target.node != report.node), LOST_MAX)
        self._unmatched.pop(report.node, None)
        if not does_work(statement.sql):
            return  # restricting COMMIT would stop every transaction
        found = fingerprint(statement.sql)
        new = Suspect(
            id=found.id,
            text=found.text,
            epochs=(statement.target.epoch,),
            standing=Standing.REFUSED if self._policy.quarantine is Quarantining.REFUSED else Standing.ALONE,
            rule=report.backend.rule,
            sessions=sum(n for sql, n in texts.most_common(FINGERPRINTS_MAX) if fingerprint(sql).id == found.id) or 1,
            ran_ms=round(statement.lost_ms - statement.began_ms),
            at_ms=_wall_ms(),
            crashes=(report.id,),
            evidence=f"on {report.node}, {report.backend.detail}",
        )
        suspect = self._change(found.id, partial(add_crash, new=new)) or new
        self._told("suspect.accused", suspect, suspect.rule)

    def _change(self, key: str, change: Change) -> Suspect | None:
        """In force here at once, and soon everywhere."""
        suspect = change(self._suspects.get(key))
        if suspect is not None:
            self.heard(suspect)
        else:
            self.forgotten(key)
        self._update(key, change)
        return suspect

    def _told(self, kind: str, suspect: Suspect, rule: str) -> None:
        detail: dict[str, JsonValue] = {
            "suspect": suspect.id,
            "statement": suspect.text,
            "sessions": suspect.sessions,
            "ran_ms": suspect.ran_ms,
            "standing": suspect.standing.value,
        }
        self._tell(kind, suspect.epochs[-1], rule, detail)

    # time

    async def run(self) -> None:
        """Expire records and interrupted statements until cancelled. This does not depend on the DCS."""
        while True:
            await asyncio.sleep(EXPIRY_INTERVAL_S)
            oldest_ms = _now_ms() - MATCH_WINDOW_MS
            while self._lost and self._lost[0].lost_ms < oldest_ms:
                self._lost.popleft()
            self._unmatched = {node: entry for node, entry in self._unmatched.items() if entry[1] >= oldest_ms}
            for suspect in list(self._suspects.values()):
                if self._unless_expired(suspect) is None:
                    self._change(suspect.id, self._unless_expired)
                    if suspect.is_held:
                        self._told("suspect.released", suspect, "suspect.expired")

    def _unless_expired(self, known: Suspect | None) -> Suspect | None:
        return None if known is None or is_over(known, _wall_ms(), 1000 * self._policy.quarantine_s) else known

    def status(self) -> list[dict[str, Any]]:
        """What ``/status`` says: one entry for each suspect that is held."""
        return [
            {
                "id": cell.suspect.id,
                "statement": cell.suspect.text,
                "standing": cell.suspect.standing.value,
                "rule": cell.suspect.rule,
                "epochs": list(cell.suspect.epochs),
                "limit": 0 if cell.suspect.standing is Standing.REFUSED else cell.trial.limit,
                "inside": cell.trial.inside,
                "waiting": len(cell.line),
                "refused": cell.refused,
            }
            for cell in self._cells.values()
        ]


def _enter(custody: Custody, cell: _Cell, *, is_run: bool) -> None:
    cell.trial.enter()
    custody.cell, custody.since_ms, custody.is_run = cell, _now_ms(), is_run


def _answer(custody: Custody, report: m.Report | None) -> None:
    waiting, custody.waiting = custody.waiting, None
    if custody.timer is not None:
        custody.timer.cancel()
        custody.timer = None
    if waiting is not None and not waiting.done():
        waiting.set_result(report)


def _report_alone(suspect: Suspect) -> m.Report:
    retry_ms = round(RETRY_MS * (0.5 + random.random()))
    return m.error(
        REFUSED,
        f"statement {suspect.id} is suspected of the loss of a primary and let in on trial, and others run it now",
        detail=f"suspect={suspect.id} standing=alone retry_after_ms={retry_ms}",
        hint=f"Nothing was executed. Try again in {retry_ms} ms, or let everybody run it: "
        f"`holdfast quarantine release {suspect.id}`.",
    )


def _report_refused(suspect: Suspect, quarantine_s: int) -> m.Report:
    left_s = max(1, round(quarantine_s - (_wall_ms() - suspect.at_ms) / 1000))
    expiry = "The operator has made the ban permanent." if suspect.is_permanent else f"The ban expires in {left_s} s."
    return m.error(
        REFUSED,
        f"statement {suspect.id} is refused because a server crash was attributed to it",
        detail=f"suspect={suspect.id} standing=refused",
        hint=f"Nothing was executed. {expiry} To lift it, run `holdfast quarantine release {suspect.id}`.",
    )


def _now_ms() -> float:
    return time.monotonic() * 1000


def _wall_ms() -> float:
    return time.time() * 1000
