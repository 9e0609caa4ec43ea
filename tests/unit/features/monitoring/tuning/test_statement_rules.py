"""Detection of slower statements, and removal of literals from their texts."""

import pytest

from holdfast.core.sql.lexer import remove_literals
from holdfast.features.monitoring.statements.rules import ENTRIES_MAX, RECENT_S, Counters, StatementHistory, rank
from holdfast.features.monitoring.statements.types import StatementOrder


def snapshot(
    calls: int, total_ms: float, min_ms: float = 0, max_ms: float = 0, since: str = "", key: str = "q"
) -> dict[str, Counters]:
    return {key: Counters(key, "app", "app", calls, 0, total_ms, 0, 0, min_ms, max_ms, since)}


@pytest.mark.parametrize(
    ("current", "mean_ms"),
    [
        pytest.param(snapshot(1100, 20_000, 5, 200), 100, id="slower"),
        pytest.param(snapshot(2000, 29_000, 5, 200), None, id="less than twice as slow"),
        pytest.param(snapshot(1009, 90_000, 5, 9000), None, id="few calls"),
        pytest.param(snapshot(1020, 10_900, 5, 200), None, id="little time lost"),
        pytest.param(snapshot(100, 1000, 5, 20), None, id="reset"),
        pytest.param(snapshot(100, 5000, 5, 200), 50, id="reset and slower"),
        pytest.param(snapshot(1020, 12_000, 5, 20, since="later"), None, id="reset and overtaken"),
        pytest.param(snapshot(1020, 12_000, 6, 20), None, id="evicted and overtaken"),
        pytest.param(snapshot(100, 90_000, key="new"), None, id="no earlier calls"),
    ],
)
def test_statement_is_slower_only_if_its_recent_calls_show_it(
    current: dict[str, Counters], mean_ms: int | None
) -> None:
    history = StatementHistory()
    history.record(snapshot(1000, 10_000, 5, 20), 0)
    assert [s.recent.mean_ms for s in history.find_slower(current, 60)] == ([] if mean_ms is None else [mean_ms])


def test_earlier_mean_survives_a_restart_and_slowdown_expires() -> None:
    history = StatementHistory()
    history.record(snapshot(1000, 10_000), 0)
    history.record({}, 300)
    history.record(slow := snapshot(100, 10_000), 600)
    assert [(s.earlier.mean_ms, s.window_s) for s in history.find_slower(slow, 700)] == [(10, 700)]
    history.record(slow, 600 + RECENT_S)
    assert not history.find_slower(slow, 700 + RECENT_S)


def test_history_is_bounded() -> None:
    history = StatementHistory()
    for step in range(12):
        history.record({k: c for i in range(1000) for k, c in snapshot(1, 1, key=f"{step}:{i}").items()}, step * 300)
    assert (len(history._earlier), len(history._intervals)) == (ENTRIES_MAX, 3)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ('SELECT "Größe"\n FROM t /* secret */ WHERE a = $1 -- secret', 'SELECT "Größe" FROM t WHERE a = $1'),
        ("ALTER ROLE a PASSWORD 'it''s secret'", "ALTER ROLE a PASSWORD ?"),
        ("DO $x$ BEGIN PERFORM 'secret'; END $x$", "DO ?"),
        ("CALL pay(4111, 'truncated secr", "CALL pay(?, ?"),
        (r"ALTER ROLE a PASSWORD 'it\'s secret'", "ALTER ROLE a PASSWORD ?"),
        ("SET a = E'truncated secret\\\\\\", "SET a = ?"),
    ],
)
def test_literals_and_comments_are_removed(text: str, expected: str) -> None:
    assert remove_literals(text) == expected


def test_each_order_has_its_own_first_statement() -> None:
    base = Counters("", "app", "app", 10, 0, 10.0, 0, 0, 0, 0, "")
    statements = [
        base._replace(id=StatementOrder.MEAN_TIME, calls=1),
        base._replace(id=StatementOrder.TOTAL_TIME, total_ms=20.0),
        base._replace(id=StatementOrder.CALLS, calls=20),
        base._replace(id=StatementOrder.IO, io_bytes=1),
        base._replace(id=StatementOrder.WAL, wal_bytes=1),
    ]
    assert [rank(statements, order)[0].id for order in StatementOrder] == list(StatementOrder)
