"""Comparison of the subscriptions' commits with the quorum LSN."""

from holdfast.ha.subscription_feedback import ApplyState, ApplyTracker


def test_busy_subscription_counts_as_replicated_until_one_commit_is_overdue() -> None:
    tracker = ApplyTracker(stall_timeout_ms=1000)
    assert tracker.observe(20, 10, now_ms=0) is ApplyState.IN_TRANSIT
    assert tracker.observe(30, 20, now_ms=5000) is ApplyState.REPLICATED
    assert tracker.observe(40, 20, now_ms=5999) is ApplyState.IN_TRANSIT
    assert tracker.observe(50, 29, now_ms=6000) is ApplyState.STALLED
    assert tracker.observe(50, 50, now_ms=9000) is ApplyState.REPLICATED


def test_replicated_commit_stays_replicated_without_standbys_until_reset() -> None:
    tracker = ApplyTracker(stall_timeout_ms=1000)
    tracker.observe(20, 20, now_ms=0)
    assert tracker.observe(20, 0, now_ms=5000) is ApplyState.REPLICATED
    tracker.reset()
    assert tracker.observe(20, 0, now_ms=6000) is ApplyState.IN_TRANSIT
    assert tracker.observe(20, 0, now_ms=7000) is ApplyState.STALLED
