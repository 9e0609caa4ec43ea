"""The permits of a session: those of admission control, of a throttled query and of the quarantine. It is compiled."""

from __future__ import annotations

import time
from enum import Enum, auto
from typing import Protocol

from holdfast.core.pgwire.startup import StartupMessage
from holdfast.proxy.admission.admission_base import AdmissionBase, SessionUsage, compute_salt
from holdfast.proxy.admission.limiter import Permit
from holdfast.proxy.admission.quarantine import QuarantinePermit
from holdfast.proxy.endpoint.endpoint import Endpoint
from holdfast.proxy.protocol.request_timer import RequestTimer

SINGLE_USE_VERSION = -1
"""A version that matches no policy, so that the next statement renews its permit."""


class WorkEnd(Enum):
    """The reason for which a session returns permits. The first three concern only that of admission control."""

    COMPLETED = auto()
    """The transaction has ended, and counts towards the statistics."""
    DEFERRED = auto()
    """The statement waits for something else, and will request admission again."""
    UNUSED = auto()
    """The admission is returned without counting a completed transaction."""
    REJECTED = auto()
    """A statement will not run, but its transaction keeps the admission."""
    ABANDONED = auto()
    """The work is given up, and all permits are returned."""
    LOST = auto()
    """The server has failed, so no other session is admitted in its place for now."""
    WITHDRAWN = auto()
    """A statement stops waiting."""
    WITHDRAWN_FROM_PIPELINE = auto()
    """A statement stops waiting while an earlier one of the session is running."""


_KEEPS_QUERY_PERMITS = (WorkEnd.COMPLETED, WorkEnd.DEFERRED, WorkEnd.UNUSED)


class QueryPermit(Protocol):
    """The members of `SessionThrottling` that return its permit."""

    def on_batch_end(self, *, is_idle: bool, is_last: bool) -> None: ...

    def release(self) -> None: ...


class Permits:
    """The owner of a session's permits, which alone returns them. The session's ``timer`` follows the traffic class."""

    __slots__ = (
        "_admission_control",
        "_endpoint",
        "_timer",
        "admission",
        "quarantine",
        "throttling",
        "usage",
        "version",
    )

    def __init__(self, endpoint: Endpoint, login: StartupMessage, timer: RequestTimer) -> None:
        self._endpoint = endpoint
        self._admission_control: AdmissionBase = endpoint.admission
        self._timer = timer
        self.usage = SessionUsage(compute_salt(login.user, login.database))
        self.quarantine: QuarantinePermit | None = None
        self.throttling: QueryPermit | None = None
        self.admission: Permit
        self.version: int
        """The version of the policy that has assigned the traffic class."""
        self.renew(login)

    def renew(self, login: StartupMessage, requested_class: str = "") -> None:
        """Take the traffic class that the policy assigns now, or that a statement has requested."""
        endpoint = self._endpoint
        permit = endpoint.admission.create_permit(login, requested_class)
        permit.holder = self._timer.session
        permit.stats = endpoint.databases.get(login.database).stats
        self._timer.histogram = endpoint.latency[permit.traffic_class]
        self.admission = permit
        self.version = SINGLE_USE_VERSION if requested_class else endpoint.admission.version

    def set_throttled(self, is_throttled: bool) -> None:
        """Record whether the session waits for a throttled query, or runs it."""
        self.admission.is_throttled = is_throttled

    def get_quarantine_permit(self) -> QuarantinePermit:
        self.quarantine = self.quarantine or QuarantinePermit()
        return self.quarantine

    def release(self, end: WorkEnd) -> None:
        """Return the permits that the session no longer needs after ``end``."""
        endpoint = self._endpoint
        if end not in _KEEPS_QUERY_PERMITS:
            if end is not WorkEnd.WITHDRAWN_FROM_PIPELINE:
                endpoint.throttle.counter.end(self.usage, time.monotonic() * 1000)
            if self.throttling is not None:
                self.throttling.release()
            if self.quarantine is not None:
                endpoint.quarantine.release(self.quarantine)
        if end is WorkEnd.COMPLETED:
            endpoint.admission.release(self.admission)
        elif end is WorkEnd.DEFERRED:
            endpoint.admission.defer(self.admission)
        elif end in (WorkEnd.UNUSED, WorkEnd.ABANDONED):
            endpoint.admission.release_unused(self.admission)
        elif end is WorkEnd.LOST:
            endpoint.admission.release_lost(self.admission)
        elif end is WorkEnd.WITHDRAWN or (end is WorkEnd.WITHDRAWN_FROM_PIPELINE and not self.admission.is_admitted):
            endpoint.admission.withdraw(self.admission)

    def release_completed(self, now_s: float) -> None:
        """Do the work of `release` for a transaction on the fast path, which has only the admission permit."""
        self._admission_control.release_at(self.admission, now_s)

    def release_orphan(self, is_completed: bool) -> None:
        """Return the permits that a statement has kept after the end of its session."""
        self.release(WorkEnd.REJECTED)
        self.release(WorkEnd.COMPLETED if is_completed else WorkEnd.UNUSED)

    def release_throttled(self, *, is_idle: bool, is_last: bool) -> None:
        """Return the permit of a throttled query after a batch. See `SessionThrottling.on_batch_end`."""
        if self.throttling is not None:
            self.throttling.on_batch_end(is_idle=is_idle, is_last=is_last)
        if is_last:
            self._endpoint.throttle.counter.end(self.usage, time.monotonic() * 1000)

    def release_probation(self, *, has_failed: bool) -> None:
        """Return the permit of a quarantined query after its batch, which counts if it has succeeded."""
        if self.quarantine is not None:
            self._endpoint.quarantine.on_batch_end(self.quarantine, failed=has_failed)
