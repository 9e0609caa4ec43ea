"""Service that keeps subscriptions from confirming rows that a failover could lose.

A publisher never sends a confirmed transaction again. See docs/internals/durability.md, "Subscriptions".
"""

from collections.abc import Callable, Sequence

import structlog

from holdfast.core.model.errors import HoldfastError, PostgresError
from holdfast.ha.subscription_feedback import ApplyState, ApplyTracker
from holdfast.postgres.instance import Instance
from holdfast.postgres.quorum_lsn import sample_quorum_progress
from holdfast.postgres.subscriptions import DEFAULT_COMMIT_LEVEL, Subscription, SubscriptionControl, is_synchronous
from holdfast.system import pacing
from holdfast.system.clock import monotonic_ms

log = structlog.get_logger(__name__)


class SubscriptionService:
    """Periodic check of a primary's subscriptions, also at the barrier and while the cluster is paused.

    ``on_changed`` receives the name and the database of each subscription that was made synchronous.
    """

    def __init__(self, instance: Instance, on_changed: Callable[[str, str], object]) -> None:
        self._instance = instance
        self._on_changed = on_changed
        self._control = SubscriptionControl(instance)
        self._tracker = ApplyTracker(instance.timeouts.subscription_stall_timeout_ms)
        self._retry_at_ms: dict[int, float] = {}
        """By OID, for subscriptions that could not be changed. Each attempt appears in the server log."""
        self._postmaster_pid: int | None = None
        self._is_idle = False
        """True on a primary without an enabled subscription. Feedback is suspended, so a new one can wait."""

    async def run(self) -> None:
        """Check until cancelled. `DurabilityCheck` reports a subscription that could not be changed."""
        timeouts = self._instance.timeouts
        while True:
            try:
                await self.check()
            except HoldfastError as error:
                log.debug("subscriptions.check_failed", error=str(error))
            interval_ms = timeouts.role_check_interval_ms if self._is_idle else timeouts.subscription_check_interval_ms
            can_wait = (self._is_idle and pacing.is_unused()) or self._instance.primary_history is None
            await (pacing.pause if can_wait else pacing.tick)(interval_ms)

    async def check(self) -> None:
        """Check once. Raises `HoldfastError`."""
        instance = self._instance
        if instance.postmaster_pid != self._postmaster_pid:
            self._postmaster_pid = instance.postmaster_pid
            self._tracker.reset()
            self._is_idle = False
            instance.configuration.allows_apply_feedback = False
        if not instance.running or instance.primary_history is None:
            return
        subscriptions = await self._control.read()
        enabled = [subscription for subscription in subscriptions if subscription.is_enabled]
        self._is_idle = not enabled
        with_default = [s for s in subscriptions if s.commit_level == DEFAULT_COMMIT_LEVEL]
        may_confirm = bool(enabled) and not any(s.is_enabled for s in with_default)
        if not may_confirm:
            await self._control.set_feedback(is_allowed=False)
        if not enabled or await self._replace_default(with_default):
            self._tracker.reset()
        else:
            await self._follow_quorum([s for s in enabled if is_synchronous(s.commit_level)], may_confirm=may_confirm)

    async def _replace_default(self, subscriptions: Sequence[Subscription]) -> bool:
        """Make the subscriptions synchronous, and return whether any was changed."""
        self._retry_at_ms = {s.oid: self._retry_at_ms.get(s.oid, 0) for s in subscriptions}
        is_changed = False
        for subscription in subscriptions:
            if monotonic_ms() < self._retry_at_ms[subscription.oid]:
                continue
            try:
                await self._control.make_synchronous(subscription)
            except PostgresError as error:
                log.debug("subscriptions.change_failed", subscription=subscription.name, error=str(error))
                self._retry_at_ms[subscription.oid] = monotonic_ms() + self._instance.timeouts.apply_restart_interval_ms
            else:
                is_changed = True
                self._on_changed(subscription.name, subscription.database)
            # A worker would commit its current transaction, however long that takes, with the previous setting. After
            # a failure, it must end before the publisher asks for feedback.
            await self._control.restart_workers([subscription.oid])
        return is_changed

    async def _follow_quorum(self, subscriptions: Sequence[Subscription], *, may_confirm: bool) -> None:
        commit_lsn = max((subscription.commit_lsn for subscription in subscriptions), default=0)
        quorum_lsn = self._tracker.quorum_lsn
        if commit_lsn > quorum_lsn:
            quorum_lsn = (await sample_quorum_progress(self._instance)).quorum_lsn
        state = self._tracker.observe(commit_lsn, quorum_lsn, monotonic_ms())
        if state is ApplyState.REPLICATED:
            await self._control.set_feedback(is_allowed=may_confirm)
        elif state is ApplyState.STALLED:
            await self._control.set_feedback(is_allowed=False)
            # A worker still answers when the publisher asks, which it does after half of its wal_sender_timeout.
            ahead = [s.oid for s in subscriptions if s.commit_lsn > self._tracker.quorum_lsn]
            await self._control.restart_unblocked_workers(ahead, self._instance.timeouts.apply_restart_interval_ms)
