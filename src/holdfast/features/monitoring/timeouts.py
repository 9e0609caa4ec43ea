"""Timeouts and intervals that several modules of this feature share. They are not settings."""

SCHEDULED_CHECKS_TIMEOUT_S = 1800.0
SCHEDULED_CHECKS_WAIT_S = 20.0
"""Time for which `holdfast check` waits for new results of the scheduled checks before it shows earlier ones."""
DOCTOR_TIMEOUT_S = 10
"""Time for one connection attempt or query of `holdfast check setup`."""
ACTIVITY_SAMPLE_INTERVAL_MS = 1000
ACTIVITY_REQUEST_TIMEOUT_MS = 3000
EVIDENCE_TIMEOUT_MS = 10_000
"""Time for an agent to return its samples of the sessions for `holdfast check now`."""
RESPONSE_INTERVAL_MS = 2000
"""Interval at which an agent checks free space, memory and lag for the first response."""
