"""Service that keeps subscriptions from confirming rows that a failover could lose.

A publisher never sends a confirmed transaction again. See docs/internals/decisions/2026-12-28-subscriptions.md.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

import structlog

from holdfast.core.model.errors import HoldfastError
from holdfast.core.model.retry_timeout import RetryTimeout
from holdfast.ha.subscription_feedback import ApplyState, ApplyTracker
from holdfast.postgres.config import BARRIER
from holdfast.postgres.instance import Instance
from holdfast.postgres.quorum_lsn import sample_quorum_progress
from holdfast.postgres.subscription_trigger import TriggerInstaller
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
        self._installer = TriggerInstaller(instance)
        self._needs_trigger = asyncio.Event()
        self._postmaster_pid: int | None = None
        self._is_idle = False
        """True on a primary without an enabled subscription. Feedback is suspended, so a new one can wait."""

    async def run(self) -> None:
        """Check until cancelled. `DurabilityCheck` reports a subscription that could not be changed."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._install_trigger())
            await self._check_periodically()

    async def _install_trigger(self) -> None:
        """Run beside the checks, which a pass over many databases must not delay."""
        interval_s = self._instance.timeouts.role_check_interval_ms / 1000
        retry = RetryTimeout(interval_s, max_factor=60)
        while True:
            self._needs_trigger.clear()
            await self._needs_trigger.wait()
            delay_s = interval_s
            try:
                if not await self._installer.install():
                    delay_s = retry.current_s  # each failure appears in the server log
                    retry.record_timeout(delay_s)
            except HoldfastError as error:
                log.debug("subscriptions.trigger_failed", error=str(error))
            await asyncio.sleep(delay_s)

    async def _check_periodically(self) -> None:
        timeouts = self._instance.timeouts
        while True:
            try:
                await self.check()
            except HoldfastError as error:
                log.debug("subscriptions.check_failed", error=str(error))
            interval_ms = timeouts.role_check_interval_ms if self._is_idle else timeouts.subscription_check_interval_ms
            can_wait = self._is_idle or self._instance.primary_history is None
            await (pacing.pause if can_wait else pacing.tick)(interval_ms)

    async def check(self) -> None:
        """Check once. Raises `HoldfastError`."""
        instance = self._instance
        if instance.postmaster_pid != self._postmaster_pid:
            self._postmaster_pid = instance.postmaster_pid
            self._tracker.reset()
            self._installer = TriggerInstaller(instance)
            self._is_idle = False
            instance.configuration.allows_apply_feedback = False
        if not instance.running or instance.primary_history is None:
            return
        subscriptions = await self._control.read()
        enabled = [subscription for subscription in subscriptions if subscription.is_enabled]
        self._is_idle = not enabled
        is_receiving = any(subscription.is_receiving for subscription in enabled)
        if is_receiving and instance.runtime.synchronous_names != BARRIER:
            self._needs_trigger.set()
        if enabled and any(subscription.commit_level == DEFAULT_COMMIT_LEVEL for subscription in subscriptions):
            await self._replace_default()
        elif enabled:
            await self._follow_quorum([s for s in enabled if is_synchronous(s.commit_level)])
        else:
            self._tracker.reset()
            await self._control.set_feedback(is_allowed=False)

    async def _replace_default(self) -> None:
        self._tracker.reset()
        changed = await self._control.make_synchronous()
        for name, database in changed.values():
            self._on_changed(name, database)
        await self._control.set_feedback(is_allowed=False)
        # A worker would commit its current transaction, however long that takes, with the previous setting.
        await self._control.restart_workers(list(changed))

    async def _follow_quorum(self, subscriptions: Sequence[Subscription]) -> None:
        commit_lsn = max((subscription.commit_lsn for subscription in subscriptions), default=0)
        quorum_lsn = self._tracker.quorum_lsn
        if commit_lsn > quorum_lsn:
            quorum_lsn = (await sample_quorum_progress(self._instance)).quorum_lsn
        state = self._tracker.observe(commit_lsn, quorum_lsn, monotonic_ms())
        if state is ApplyState.REPLICATED:
            await self._control.set_feedback(is_allowed=self._installer.has_tried_all)
        elif state is ApplyState.STALLED:
            await self._control.set_feedback(is_allowed=False)
            # A worker still answers when the publisher asks, which it does after half of its wal_sender_timeout.
            ahead = [s.oid for s in subscriptions if s.commit_lsn > self._tracker.quorum_lsn]
            await self._control.restart_unblocked_workers(ahead, self._instance.timeouts.apply_restart_interval_ms)
