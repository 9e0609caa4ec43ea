"""The full run of the generated sessions (docs/internals/generated-sessions.md)."""

import pytest

from tests.support.proxy.generated.runner import COMMON_EVENTS, RARE_EVENTS, run_sessions
from tests.support.proxy.generated.scenario import SESSIONS_PER_SEED

SESSIONS = 100_000
SESSIONS_PER_TEST = 25_000


@pytest.mark.timeout(3600)
@pytest.mark.parametrize("first_session", range(0, SESSIONS, SESSIONS_PER_TEST))
def test_generated_sessions_keep_the_guarantees_of_the_proxy(first_session: int) -> None:
    events = run_sessions(SESSIONS_PER_TEST, first_session // SESSIONS_PER_SEED)
    assert events["sessions"] == SESSIONS_PER_TEST
    assert [name for name in (*COMMON_EVENTS, *RARE_EVENTS) if not events[name]] == []


def test_result_of_a_seed_does_not_depend_on_the_process_or_on_earlier_seeds() -> None:
    count = 8 * SESSIONS_PER_SEED
    assert run_sessions(count) + run_sessions(count, first_seed=8) == run_sessions(2 * count)
