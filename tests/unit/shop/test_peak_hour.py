"""The checks of the drill ``peak-hour`` reject observations that do not show a response."""

import pytest

from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.features.deploy.apply.parsing import load_declaration
from shop_drills.load import Replies, Reply
from shop_drills.peak_hour.checks import MissingResponseError, ServerSample, check_ramp, check_shedding
from shop_drills.peak_hour.scenario import CLUSTER_FILE, build_declaration


def sample_steps(*steps: int) -> list[ServerSample]:
    """Return the samples of a server that is promoted at 0 s, and has each concurrency for 12 s."""
    loaded = [ServerSample(second, second, True, steps[second // 12]) for second in range(1, 12 * len(steps))]
    return [ServerSample(0, 0, False, 0), *loaded]


def test_ramp_from_a_tenth_passes() -> None:
    assert "8, 16, 32, 64 of 80 clients; full load after 48 s" in check_ramp(sample_steps(8, 16, 32, 64, 80))


@pytest.mark.parametrize(
    ("steps", "problem"),
    [
        ((80, 80, 80, 80, 80), "no step of 10 %"),
        ((0, 0, 0, 0, 80), "no step of 10 %"),
        ((8, 16, 80, 80, 80), "no step of 40 %"),
        ((8, 8, 8, 8, 80), "did not rise"),
        ((8, 16, 32, 64, 64), "never received the full load"),
    ],
)
def test_other_load_is_no_ramp(steps: tuple[int, ...], problem: str) -> None:
    with pytest.raises(MissingResponseError, match=problem):
        check_ramp(sample_steps(*steps))


def answer(refused_until_s: int, status: int = 503) -> Replies:
    body = b'{"code": "overloaded"}'
    return Replies(Reply(s, s + 0.1, status if s < refused_until_s else 204, body=body) for s in range(30))


def test_refusals_beside_checkouts_are_shedding() -> None:
    assert check_shedding(answer(21), range(21, 30), answer(0), 2, 0).startswith("18 of 18 ")


@pytest.mark.parametrize(
    ("updates", "stored", "checkouts", "problem"),
    [
        (answer(15), range(15, 30), answer(0), "5 of 18 catalogue updates ran"),
        (answer(21), range(5, 6), answer(0), "1 of 18 catalogue updates ran"),
        (answer(21, 500), range(21, 30), answer(0), "answered with 500"),
        (answer(21), range(21, 30), answer(21), "no checkout succeeded"),
        (answer(30), range(0), answer(0), "never resumed"),
    ],
)
def test_other_answers_are_no_shedding(updates: Replies, stored: range, checkouts: Replies, problem: str) -> None:
    with pytest.raises(MissingResponseError, match=problem):
        check_shedding(updates, stored, checkouts, 2, 0)


def test_cluster_file_has_the_full_response_and_the_drill_shortens_only_its_times() -> None:
    declaration = load_declaration(CLUSTER_FILE)
    assert declaration.policy is not None
    policy = DEFAULT_POLICY.with_changes(declaration.policy)
    assert (policy.shed_min_duration_s, policy.ramp_min_duration_s) == (300, 900)
    assert policy.stale_cache_mib > 0
    assert all(traffic_class.statement_timeout_ms for traffic_class in policy.get_traffic_classes().values())
    assert build_declaration(None) == {
        "name": "main",
        "hooks": {"firewall": True, "snapshot": "btrfs"},
        "policy": {**declaration.policy, "shed_min_duration_s": 20, "ramp_min_duration_s": 48},
    }
