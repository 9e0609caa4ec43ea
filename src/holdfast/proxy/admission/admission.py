"""Admission control for one endpoint: drives the concurrency limiter, shedding and the ramp."""

from __future__ import annotations

import asyncio
import math
import random
import time
from collections import deque
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace

from pydantic import JsonValue

from holdfast.core.config.policy import DEFAULT_POLICY, Policy
from holdfast.core.config.timeouts import WorkerTimeouts
from holdfast.core.config.traffic_classes import DEFAULT_CLASS, QuotaScope, classify_session
from holdfast.core.model.node_health import UNKNOWN_LOAD, ServerLoad
from holdfast.core.model.proxy_status import AdmissionStatus, RampStatus
from holdfast.core.model.ramp import RampAction
from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.startup import StartupMessage
from holdfast.proxy.admission.admission_base import AdmissionBase
from holdfast.proxy.admission.failover_progress import FailoverProgress
from holdfast.proxy.admission.limiter import ConcurrencyLimiter, Permit
from holdfast.proxy.admission.ramp import (
    MIN_CONCURRENCY,
    STALL_MS,
    Ramp,
    RampStepHealth,
    compute_baseline,
    compute_median,
    evaluate_ramp,
    start_ramp,
    start_timed_ramp,
)
from holdfast.proxy.admission.rejection import AdmissionRejection, compute_retry_ms
from holdfast.proxy.admission.shedding import Shedding
from holdfast.proxy.admission.sustained_conditions import QueuePressure
from holdfast.proxy.clock import clock_ms
from holdfast.proxy.group import WorkerGroup
from holdfast.proxy.protocol.proxy_commands import TRAFFIC_CLASS, get_startup_setting
from holdfast.system import schedule

POLL_INTERVAL_S = 0.1
"""Interval between updates while statements are queued or a ramp is active."""
SAMPLE_INTERVAL_S = 1.0
BASELINE_SAMPLE_COUNT = 60

SQLSTATE_QUEUE_FULL = "53300"
"""too_many_connections (PostgreSQL manual, appendix A)."""
SQLSTATE_QUEUE_TIMEOUT = "53400"
"""configuration_limit_exceeded."""

RecordEvent = Callable[[str, str | None, dict[str, JsonValue]], None]
"""Callback that receives the kind, rule and detail of an event."""

AdmissionFuture = asyncio.Future[m.ErrorReport | None]
"""Result for a queued statement: None if it is admitted, otherwise the error for the client."""


@dataclass(slots=True)
class _Baseline:
    """Peak concurrency and median latency in each second of the last minute of normal operation."""

    peaks: deque[int]
    medians_ms: deque[float]

    @property
    def concurrency(self) -> int:
        return compute_baseline(self.peaks)

    @property
    def latency_ms(self) -> float | None:
        """The median, because beside the latency of a saturated primary, any successor would seem healthy."""
        ordered = sorted(self.medians_ms)
        return ordered[len(ordered) // 2] if ordered else None


class Admission(AdmissionBase):
    """Admission of statements according to the policy. `AdmissionBase` has the part that the fast path uses."""

    def __init__(
        self, record_event: RecordEvent = lambda kind, rule, detail: None, group: WorkerGroup | None = None
    ) -> None:
        self._classes = DEFAULT_POLICY.get_traffic_classes()
        super().__init__(ConcurrencyLimiter(self._classes))
        self.record_event = record_event
        self._policy = DEFAULT_POLICY
        self.ramp: Ramp | None = None
        self.epoch = 0
        """The latest epoch in which a primary served, or 0."""
        self.failover_epoch = 0
        """The latest epoch that is known to have begun with a failover, or 0."""
        self.shedding = Shedding(record_event)
        self.on_shedding: Callable[[], None] = lambda: None
        """Called when further sessions may have become subject to shedding."""
        self._extra_slots = 0
        self._stalled_since_ms = 0.0
        self._baseline = _Baseline(deque(maxlen=BASELINE_SAMPLE_COUNT), deque(maxlen=BASELINE_SAMPLE_COUNT))
        self._baseline_latency_ms: float | None = None
        self._pressure = QueuePressure()
        self._waited_at_step_start = 0
        self._completed_at_step_start = 0
        self.is_throttling: Callable[[], bool] = lambda: False
        self.is_server_unavailable: Callable[[], bool] = lambda: False
        self.on_promotion: Callable[[], None] = lambda: None
        self._has_work = asyncio.Event()
        self.ramp_active = asyncio.Event()
        self._load = UNKNOWN_LOAD
        self._load_received_ms = -math.inf
        self._quota_timer: asyncio.TimerHandle | None = None
        self.group = group or WorkerGroup()
        self.limit: int | None = None
        """The concurrency limit of all workers together. The limiter has this worker's share of it."""
        self._share = 0
        self.sibling_baseline = 0
        """The sum of `own_baseline` over the other workers."""
        self._share_classes()

    @property
    def own_baseline(self) -> int:
        return self._baseline.concurrency

    def set_share(self, share: int) -> None:
        if share != self._share:
            self._share = share
            self._set_limit()

    def on_quota_raised(self) -> None:
        self._admit_waiters()

    def _share_classes(self) -> None:
        """Restrict one of several workers to its part of each queue and quota. It must be able to wait for a share."""
        if self.group.count == 1:
            return
        for name, settings in self._classes.items():
            queue = self.limiter.queues[name]
            length = max(1, self.group.divide(settings.max_queue_length))
            timeout_ms = max(WorkerTimeouts.min_queue_timeout_ms, settings.queue_timeout_ms)
            queue.settings = settings.model_copy(update={"max_queue_length": length, "queue_timeout_ms": timeout_ms})
            queue.quota = None if queue.quota is None else replace(queue.quota, is_shared=True)
            for tenant in queue.tenants.values():
                tenant.share = 0
                tenant.tokens = 0
        self.group.needs_share.set()

    @property
    def allows_class_comments(self) -> bool:
        return self._policy.allow_client_class

    def create_permit(self, login: StartupMessage, requested_class: str = "") -> Permit:
        """Create a permit for ``requested_class`` if it exists, otherwise for the traffic class of the login."""
        name = requested_class if requested_class in self._classes else self._resolve_class(login)
        quota_scope = self._classes[name].quota_scope
        tenant = {QuotaScope.USER: login.user, QuotaScope.DATABASE: login.database}.get(quota_scope, "")
        return Permit(name, tenant=tenant)

    def _resolve_class(self, login: StartupMessage) -> str:
        requested_class = get_startup_setting(login.parameters, TRAFFIC_CLASS)
        if requested_class in self._classes and self.allows_class_comments:
            return requested_class
        return classify_session(self._classes, login.user, login.database, login.parameters.get("application_name", ""))

    def build_class_warning(self, login: StartupMessage) -> m.ErrorReport | None:
        """Return a warning if the login's requested class is ignored. It is no error, as classes can be removed."""
        requested_class = get_startup_setting(login.parameters, TRAFFIC_CLASS)
        if not requested_class or requested_class == (assigned_class := self._resolve_class(login)):
            return None
        hint = f"Available classes: {', '.join(sorted(self._classes))}."
        if not self.allows_class_comments:
            hint = "Enable allow_client_class in the policy to let clients choose a class."
        message = f'{TRAFFIC_CLASS} "{requested_class}" is ignored: using class {assigned_class}'
        return m.ErrorReport("WARNING", "01000", message, hint=hint)

    def queue_timeout_ms(self, traffic_class: str) -> int:
        return self._classes.get(traffic_class, self._classes[DEFAULT_CLASS]).queue_timeout_ms

    def prefers_standbys(self, login: StartupMessage) -> bool:
        return self._classes[self._resolve_class(login)].prefer_standbys

    def shed(self, traffic_class: str) -> m.ErrorReport:
        """Count a statement of one of `Shedding.classes` as rejected, and return its error."""
        self.shedding.rejected += 1
        self.limiter.queues[traffic_class].rejected += 1
        remaining_ms = max(0.0, self.shedding.ends_ms - clock_ms())
        retry_ms = compute_retry_ms(remaining_ms, random.random())  # bounded, because the operator may end it sooner
        return m.error(
            SQLSTATE_QUEUE_FULL,
            f"work of class {traffic_class} is shed after a failover",
            detail=f"class={traffic_class} retry_after_ms={retry_ms}",
            hint=f"Nothing was executed. Shedding ends in {math.ceil(remaining_ms / 1000)} s.",
        )

    def try_admit(self, permit: Permit, *, force: bool = False) -> bool:
        """Admit a statement if the limits allow it or ``force`` is set. Otherwise, call `enqueue` before awaiting."""
        return self.limiter.try_admit(permit, clock_ms(), force=force)

    def release_unused(self, permit: Permit) -> None:
        """Release a permit without recording a completed statement."""
        if permit.is_admitted:
            self.limiter.release(permit)
            self._admit_waiters()

    def defer(self, permit: Permit) -> None:
        """Release the permit of a statement that will request admission again, and refund its rate quota."""
        if permit.charged_tenant is not None:
            permit.charged_tenant.refund()
        self.release_unused(permit)

    def release_lost(self, permit: Permit) -> None:
        """Release a permit after a server loss. Admit no waiter until the next poll: other connections may fail too."""
        if permit.is_admitted:
            self.limiter.release(permit)

    def enqueue(self, permit: Permit) -> AdmissionFuture | m.ErrorReport:
        """Queue a statement that `try_admit` has just declined, or return an error if the queue is full.

        A caller that stops waiting for the future must call `withdraw`.
        """
        if (refusal := self.limiter.enqueue(permit, clock_ms(), random.random())) is not None:
            return build_rejection_error(refusal)
        future: AdmissionFuture = asyncio.get_running_loop().create_future()
        self._waiters[permit] = future
        tenant = self.limiter.queues[permit.traffic_class].tenants.get(permit.tenant)
        if len(self._waiters if tenant is None else tenant.waiting) == 1:
            self.group.needs_share.set()
        self._has_work.set()
        self._schedule_quota_timer()
        return future

    def withdraw(self, permit: Permit) -> None:
        """Remove a statement from the queue, and release its permit if it has just been admitted."""
        self._waiters.pop(permit, None)
        self.limiter.cancel_wait(permit)
        self.release_unused(permit)

    def _admit_waiters(self) -> None:
        if not self._waiters:
            return
        for permit in self.limiter.admit_waiting(clock_ms()):
            _resolve_waiter(self._waiters.pop(permit), None)
        self._schedule_quota_timer()

    def _schedule_quota_timer(self) -> None:
        """Schedule the admission of the next statement that waits for a rate quota."""
        if self._quota_timer is not None:
            self._quota_timer.cancel()
            self._quota_timer = None
        delay_ms = self.limiter.get_next_admission_delay_ms(clock_ms()) if self._waiters else None
        if delay_ms is not None:
            self._quota_timer = asyncio.get_running_loop().call_later(delay_ms / 1000, self._admit_waiters)

    def apply_policy(self, policy: Policy) -> None:
        if policy == self._policy:
            return
        self._policy = policy
        self._classes = policy.get_traffic_classes()
        self.version += 1
        with_quotas = self._classes if policy.admission else {n: c.without_quotas for n, c in self._classes.items()}
        self.limiter.update_classes(with_quotas)
        self._share_classes()
        if self.ramp is not None and not policy.admission:
            self._end_ramp("ramp.end")
        if self.ramp is not None and self._is_ramp_timed:
            self.ramp = replace(self.ramp, min_duration_ms=1000 * policy.ramp_min_duration_s)
        self.shedding.update(policy, clock_ms())
        if self.shedding.classes:
            self.on_shedding()
        self._set_limit()

    @property
    def _is_ramp_timed(self) -> bool:
        return self.ramp is not None and self.ramp.min_duration_ms > 0

    def on_primary_serving(self, epoch: int, is_remote: bool = False, failover: FailoverProgress | None = None) -> None:
        """Start a ramp if ``epoch`` has a new primary, unless it is the first that this proxy sees.

        A primary in the other region gets none, because the ramp would take the round trip for overload.
        """
        if epoch == self.epoch:
            return
        is_first = self.epoch == 0
        self.epoch = epoch
        self._load = UNKNOWN_LOAD  # the last reading describes the former primary
        if is_remote and self.ramp is not None:
            self._end_ramp("ramp.end")
            self._set_limit()
        if is_remote:
            self.shedding.end(clock_ms())
        elif failover is not None:
            self.on_failover(failover)
        if is_first or is_remote or not self._policy.admission:
            return
        self.on_promotion()
        if not self._is_ramp_timed:  # a switchover neither shortens nor restarts the minimum time
            ramp = start_ramp(
                self._baseline_concurrency,
                start_percent=self._policy.ramp_start_percent,
                window_ms=self._policy.ramp_window_s * 1000,
                now_ms=clock_ms(),
                max_limit=self._policy.max_concurrent_statements,
            )
            self._replace_ramp(ramp)
            if ramp is None:
                self._record_skipped_ramp()

    def _record_skipped_ramp(self) -> None:
        """Record that no ramp is needed. A disabled ramp, or a baseline without samples, does not show that."""
        if self._policy.ramp_start_percent >= 100 or not self._baseline.peaks:
            return
        baseline = self._baseline_concurrency
        reason = f"the baseline concurrency was only {baseline}"
        if baseline > MIN_CONCURRENCY:
            reason = "max_concurrent_statements admits no more than its first step"
        self.record_event("ramp.skipped", None, {"baseline": baseline, "reason": reason})

    def on_failover(self, progress: FailoverProgress) -> None:
        """Start shedding and a timed ramp for what remains of the policy's minimum times."""
        policy = self._policy
        self.failover_epoch = progress.epoch
        if not policy.admission:
            return
        now_ms = clock_ms()
        started_ms = now_ms - progress.age_ms
        if progress.may_shed:
            self.shedding.start(policy, progress.epoch, started_ms, now_ms)
        if self.shedding.classes:
            self.on_shedding()
            self._has_work.set()
        ramp = start_timed_ramp(
            max(progress.baseline, self._baseline_concurrency),
            start_percent=policy.ramp_start_percent,
            window_ms=policy.ramp_window_s * 1000,
            min_duration_ms=policy.ramp_min_duration_s * 1000,
            started_ms=started_ms,
            now_ms=now_ms if progress.held_after_ms is None else started_ms + progress.held_after_ms,
        )
        if ramp is not None and progress.may_ramp:
            self._replace_ramp(replace(ramp, is_held=progress.held_after_ms is not None))

    @property
    def _baseline_concurrency(self) -> int:
        return self.ramp.baseline if self.ramp is not None else self.own_baseline + self.sibling_baseline

    def _replace_ramp(self, ramp: Ramp | None) -> None:
        if ramp is None:
            self._end_ramp("ramp.end")
            return
        if self.ramp is None:
            self._baseline_latency_ms = self._baseline.latency_ms
        self.ramp = ramp
        self._begin_step()
        detail = {**self._describe_ramp(ramp), **self._describe_minimum(ramp), "window_s": self._policy.ramp_window_s}
        self.record_event("ramp.started", None, detail)
        self._has_work.set()
        self.ramp_active.set()

    def is_controlled_by(self, epoch: int) -> bool:
        """Return whether a request that was made in ``epoch`` applies. The minimum times outlast a switchover."""
        first_epoch = self.failover_epoch if self._is_ramp_timed else self.epoch
        return first_epoch <= epoch <= self.epoch

    def update_server_load(self, load: ServerLoad, epoch: int) -> None:
        if epoch == self.epoch:
            self._load = load
            self._load_received_ms = clock_ms()

    def apply_ramp_request(self, request: RampAction) -> None:
        """Apply an operator's request to the active ramp, if any. `RampAction.END` also ends shedding."""
        if request is RampAction.END:
            self.shedding.end(clock_ms())
        if self.ramp is not None:
            self.ramp = self.ramp.apply_request(request)
            self._poll()

    async def run(self) -> None:
        """Sample the baseline, advance the ramp and expire queued statements until cancelled."""
        sampled_s = 0.0
        while True:
            now_s = time.monotonic()
            if now_s - sampled_s >= SAMPLE_INTERVAL_S:
                sampled_s = now_s
                self._sample_baseline()
            if self._waiters or self.ramp is not None or self.shedding.classes:
                self._poll()
                await schedule.delay(POLL_INTERVAL_S)
                continue
            self._has_work.clear()
            try:
                async with asyncio.timeout(SAMPLE_INTERVAL_S):
                    await self._has_work.wait()
            except TimeoutError:
                continue

    def _sample_baseline(self) -> None:
        peak = self.limiter.take_peak()
        self._pressure.sample(self.limiter.waiting, sum(queue.rejected for queue in self.limiter.queues.values()))
        if self.ramp is not None:
            return  # a ramp's limits and a cold server's latency would distort the baseline
        done = len(self.limiter.durations_ms)
        median_ms = compute_median(self.limiter.durations_ms)
        self.limiter.durations_ms.clear()
        if self.is_server_unavailable() or (self.limiter.in_flight and not done):
            return  # so would a missing or unresponsive primary
        if self.is_throttling():  # the concurrency is low because the server is saturated, so a ramp is needed
            peak = max(peak, 2 * MIN_CONCURRENCY)
        self._baseline.peaks.append(peak)
        if median_ms is not None:
            self._baseline.medians_ms.append(median_ms)

    def _poll(self) -> None:
        now_ms = clock_ms()
        if self.ramp is not None:
            self._advance_ramp(self.ramp, now_ms)
        if self._is_ramp_timed:
            self._adjust_extra_slots(now_ms)
        self.shedding.update(self._policy, now_ms)
        self._admit_waiters()
        for permit, refusal in self.limiter.expire_waiting(now_ms, random.random()):
            _resolve_waiter(self._waiters.pop(permit), build_rejection_error(refusal))

    def _adjust_extra_slots(self, now_ms: float) -> None:
        """Admit more while transactions that do not end fill the limit. They may be waiting for a queued statement.

        The slots are withdrawn as those end. One remains for the step, because they may be another worker's.
        """
        limiter = self.limiter
        if self.is_server_unavailable() or not limiter.count_eligible(now_ms):
            self._stalled_since_ms = now_ms
        is_stalled = now_ms - max(self._stalled_since_ms, limiter.last_completed_ms) >= STALL_MS
        if not (is_stalled or self._extra_slots):
            return
        cutoff_ms = now_ms - limiter.long_running_ms
        recent = sum(permit.since_ms > cutoff_ms for queue in limiter.queues.values() for permit in queue.short_running)
        needed = limiter.in_flight - recent + 1
        if is_stalled or needed < self._extra_slots:
            self._stalled_since_ms = now_ms
            self._extra_slots = needed
            self._set_limit()

    def _advance_ramp(self, ramp: Ramp, now_ms: float) -> None:
        waited = self.limiter.queued_total - self._waited_at_step_start + self.limiter.count_eligible(now_ms)
        if ramp.step == 0 and self.is_server_unavailable():
            waited += 1  # held statements ask for admission only after their login
            self.limiter.durations_ms.clear()  # the first few clients have the server to themselves
        load = self._load if self._load_received_ms > ramp.step_started_ms else UNKNOWN_LOAD
        completed = self.limiter.completed - self._completed_at_step_start
        completed_per_s = 1000 * completed / max(1.0, now_ms - ramp.step_started_ms)
        health = RampStepHealth(
            compute_median(self.limiter.durations_ms), self._baseline_latency_ms, waited, load, completed_per_s
        )
        decision = evaluate_ramp(ramp, now_ms, health, self._policy.max_concurrent_statements)
        if decision.ramp is None:
            self._end_ramp(decision.rule, health)
            return
        self.ramp = decision.ramp
        if decision.is_change:
            self._begin_step()
            self.record_event(
                "ramp.step", decision.rule, {**self._describe_ramp(decision.ramp), **_format_health(health)}
            )

    def _end_ramp(self, rule: str, health: RampStepHealth | None = None) -> None:
        ramp = self.ramp
        self.ramp = None
        self.ramp_active.clear()
        self._begin_step()
        if ramp is not None:
            self._record_ramp_end(ramp, rule, health)

    def _record_ramp_end(self, ramp: Ramp, rule: str, health: RampStepHealth | None) -> None:
        detail = {"duration_ms": round(clock_ms() - ramp.started_ms), **self._describe_minimum(ramp)}
        self.record_event("ramp.ended", rule, {**detail, **(_format_health(health) if health is not None else {})})

    def _begin_step(self) -> None:
        self._extra_slots = 0
        self._stalled_since_ms = clock_ms()
        self._waited_at_step_start = self.limiter.queued_total
        self._completed_at_step_start = self.limiter.completed
        self.limiter.durations_ms.clear()
        self._set_limit()

    def _set_limit(self) -> None:
        ramp_limit = None if self.ramp is None else self.ramp.limit
        values = [limit for limit in (self._policy.max_concurrent_statements, ramp_limit) if limit is not None]
        self.limit = self.limiter.limit = min(values) if values and self._policy.admission else None
        if self.limit is None:
            self._share = 0
        elif self.group.count > 1:
            self.limiter.limit = min(self.limit, self._share)
            self.group.needs_share.set()
        if self.limit is not None and self.limiter.limit is not None:
            if (max_limit := self._policy.max_concurrent_statements) is not None:
                self._extra_slots = min(self._extra_slots, (max_limit - self.limit) // self.group.count)
            self.limiter.limit += self._extra_slots
        self._admit_waiters()

    def _describe_minimum(self, ramp: Ramp) -> dict[str, JsonValue]:
        if not ramp.min_duration_ms:
            return {}
        return {"min_duration_s": ramp.min_duration_ms // 1000, "failover_epoch": self.failover_epoch}

    def _describe_ramp(self, ramp: Ramp) -> dict[str, JsonValue]:
        return {"percent": ramp.percent, "limit": ramp.limit, "baseline": ramp.baseline}

    def status(self) -> AdmissionStatus:
        limiter = self.limiter
        ramp = self.ramp
        now_ms = clock_ms()
        return {
            "limit": self.limit,
            "in_flight": limiter.in_flight,
            "waiting": limiter.waiting,
            "recent_waiting": self._pressure.waiting,
            "recent_rejected": self._pressure.rejected,
            "baseline": self._baseline_concurrency,
            "baseline_ms": self._baseline_latency_ms if ramp is not None else self._baseline.latency_ms,
            "ramp": None if ramp is None else self._build_ramp_status(ramp),
            "shed": self.shedding.status(now_ms),
            "classes": {
                name: {
                    "in_flight": queue.in_flight,
                    "waiting": len(queue.waiting),
                    "over_quota": len(queue.waiting) - queue.count_eligible(now_ms),
                    "refused": queue.rejected,
                }
                for name, queue in limiter.queues.items()
            },
        }

    def _build_ramp_status(self, ramp: Ramp) -> RampStatus:
        now_ms = clock_ms()
        return {
            "percent": ramp.percent,
            "limit": ramp.limit,
            "baseline": ramp.baseline,
            "epoch": self.epoch,
            "step_ms": round(now_ms - ramp.step_started_ms),
            "since_ms": round(now_ms - ramp.started_ms),
            "window_s": ramp.window_ms // 1000,
            "min_duration_s": ramp.min_duration_ms // 1000,
            "extra_slots": self._extra_slots,
            "held": ramp.is_held,
            "server": asdict(self._load),
            "saturation_signals": sorted(ramp.handled_signals),
        }


def build_rejection_error(refusal: AdmissionRejection) -> m.ErrorReport:
    """Build the error for a rejected statement. Its ``DETAIL`` field is machine-readable."""
    name = refusal.traffic_class
    quota = refusal.exceeded_quota
    reason = "the database is busy" if quota is None else f"{quota} (quota of class {name})"
    if refusal.waited_ms is None:
        sqlstate = SQLSTATE_QUEUE_FULL
        scope_text = f"of class {name}" if refusal.exceeded_quota is None else "under this quota"
        text = f"{reason}: {refusal.waiting} statements {scope_text} are already queued"
    else:
        sqlstate = SQLSTATE_QUEUE_TIMEOUT
        text = f"{reason}: the statement waited {refusal.waited_ms} ms, the queue timeout of class {name}"
    detail = f"class={name} retry_after_ms={refusal.retry_ms}"
    return m.error(sqlstate, text, detail=detail, hint=f"Nothing was executed. Try again in {refusal.retry_ms} ms.")


def _resolve_waiter(future: AdmissionFuture, refusal: m.ErrorReport | None) -> None:
    if not future.done():
        future.set_result(refusal)


def _format_health(health: RampStepHealth) -> dict[str, JsonValue]:
    values = {"latency_ms": health.latency_ms, "baseline_ms": health.baseline_ms, **asdict(health.load)}
    return {"queued": health.queued, **{name: round(value, 1) for name, value in values.items() if value is not None}}
