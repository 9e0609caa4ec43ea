"""A short run of the generated sessions (docs/internals/generated-sessions.md)."""

from tests.support.proxy.generated.runner import COMMON_EVENTS, run_sessions


def test_generated_sessions_keep_the_guarantees_of_the_proxy() -> None:
    events = run_sessions(300)
    if not all(events[name] for name in COMMON_EVENTS):  # any change to the proxy alters the course of a seed
        events += run_sessions(1000, first_seed=100)
    assert [name for name in COMMON_EVENTS if not events[name]] == []
