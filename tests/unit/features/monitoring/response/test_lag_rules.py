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
