"""The delay of writes, against a model of writers and standbys."""

import pytest

from holdfast.features.monitoring.response.lag_rules import LagController, StandbyPosition

MB = 1_000_000
SLOW = (10 * MB, "replay_backlog")


def simulate(*standbys: tuple[int, str]) -> list[tuple[int, bool]]:
    """Write 50 MB per second. Each standby has a rate, and a finding while it lags. Return lags and restrictions."""
    controller, lsn, replayed, history = LagController(30), 0, [0] * len(standbys), []
    for now_s in range(0, 300, 2):
        restriction = controller.restriction
        lsn += round(100 * MB / (1 + (restriction.slowdown or 0 if restriction else 0)))
        positions = {}
        for index, (rate, finding) in enumerate(standbys):
            replayed[index] = min(lsn, replayed[index] + 2 * rate)
            positions[str(index)] = StandbyPosition(replayed[index], [finding] * (lsn - replayed[index] > 30 * rate))
        controller.update(now_s, lsn, positions)
        history.append((lsn - max(replayed), controller.restriction is not None))
    return history


def test_lag_is_bounded_and_the_delay_ends_when_a_standby_has_caught_up() -> None:
    history = simulate(SLOW, SLOW)
    assert max(lag for lag, _ in history) < 400 * MB
    first = next(index for index, (_, is_delayed) in enumerate(history) if is_delayed)
    assert next(lag for lag, is_delayed in history[first:] if not is_delayed) < 60 * MB


@pytest.mark.parametrize(
    "standbys",
    [(SLOW, (60 * MB, "")), ((0, "replay_paused"),), ((10 * MB, "replay_delayed"),), ((MB, "replay_conflict"),)],
    ids=["one keeps up", "paused", "delayed", "blocked"],
)
def test_writes_are_not_delayed_unless_that_helps_a_failover(standbys: tuple[tuple[int, str], ...]) -> None:
    assert not any(is_delayed for _, is_delayed in simulate(*standbys))


def test_delay_ends_if_the_wal_comes_from_a_statement_that_cannot_be_delayed() -> None:
    controller, delayed_s = LagController(30), 0
    for now_s in range(0, 600, 2):
        controller.update(now_s, 50 * MB * now_s, {"n2": StandbyPosition(10 * MB * now_s, ["replay_backlog"])})
        delayed_s += 2 * (controller.restriction is not None)
    assert 0 < delayed_s <= 30


def control(write_rates: list[int], lag: int, finding: str = "replay_backlog") -> list[float | None]:
    """Return the slowdown after each step. The standby replays 10 bytes per second, and lags by ``lag`` in step 4."""
    controller = LagController(30)
    lsn = 1000 + 2 * 4 * 10 + lag - 2 * sum(write_rates[:4])
    slowdowns = []
    for step, rate in enumerate(write_rates, 1):
        lsn += 2 * rate
        standbys = {"n2": StandbyPosition(1000 + 20 * step, [finding]), "n3": StandbyPosition(step, ["replay_backlog"])}
        controller.update(2 * step, lsn, standbys)
        controller.update(2 * step + 1.9, 0, {})
        slowdowns.append(None if controller.restriction is None else controller.restriction.slowdown)
    return slowdowns


@pytest.mark.parametrize(
    ("rate", "lag", "finding", "slowdown"),
    [
        (11, 301, "replay_backlog", 4),
        (11, 300, "replay_backlog", None),
        (10, 301, "replay_backlog", None),
        (11, 301, "", None),
    ],
)
def test_delay_begins_if_the_lag_rises_and_exceeds_the_limit(
    rate: int, lag: int, finding: str, slowdown: int | None
) -> None:
    assert control([rate] * 4, lag, finding) == [None, None, None, slowdown]


def test_delay_aims_at_half_the_rate_of_replay_in_limited_steps() -> None:
    assert control([11] * 4 + [5, 10, 50, 1], 400)[3:] == pytest.approx([4, 4, 8, 24, 19.2])
    assert control([11] * 4 + [0] * 18, 400)[-3:] == [0.5, 0.5, None]


def test_futile_delay_pauses_for_ten_minutes_after_twenty_seconds_at_its_limit() -> None:
    assert control([50] * 318, 400)[3:] == [4, 12, 36, 108, *[200] * 10, *[None] * 300, 4]


@pytest.mark.parametrize(
    ("rate", "finding", "first_step", "is_delayed"),
    [(12, "", 0, False), (12, "", 1, True), (12, "replay_conflict", 0, True), (0, "", 0, True)],
    ids=["working", "new", "blocked", "stalled"],
)
def test_only_a_standby_that_is_known_to_work_prevents_the_delay(
    rate: int, finding: str, first_step: int, is_delayed: bool
) -> None:
    controller = LagController(30)
    for step in range(4):
        standbys = {"slow": StandbyPosition(20 * step, ["replay_backlog"])}
        if step >= first_step:
            standbys["other"] = StandbyPosition(1000 + 2 * rate * step, [finding])
        controller.update(2 * step, 1000 + 24 * step, standbys)
    assert (controller.restriction is not None) == is_delayed
