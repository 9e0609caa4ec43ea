"""The isolation checker, on planted anomalies and against a search through all executions."""

import itertools
import json
import random
import re
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import pytest

from holdfast_lab.drill.isolation.anomalies import PERMITTED_WITH_SNAPSHOTS
from holdfast_lab.drill.isolation.checker import Order, find_anomalies
from holdfast_lab.drill.isolation.guarantees import Level, check_guarantees, omit_discarded_reads
from holdfast_lab.drill.isolation.history import Append, Completion, Read, Step, Transaction, write_elle_history
from holdfast_lab.drill.soak.isolation import find_untested
from tests.support.messages import assert_facts

Lists = dict[int, tuple[int, ...]]
WRITE_SKEW = "x= y+1 | y= x+1"


def parse(text: str) -> list[Transaction]:
    """Return the transactions between the bars: ``x+1`` appends 1 to x, and ``x=12`` reads [1, 2].

    They are concurrent and acknowledged, unless a word says otherwise. Those marked ``own`` share a session.
    """
    history = []
    for number, part in enumerate(text.split("|")):
        steps = tuple(
            Append("xyz".index(key), int(digits)) if sign == "+" else Read("xyz".index(key), tuple(map(int, digits)))
            for key, sign, digits in re.findall(r"([xyz])([+=])(\d*)", part)
        )
        completion = next((word for word in Completion if word in part), Completion.OK)
        began_ns = 10 * number if "later" in part else 0
        transaction = Transaction(number, 99 if "own" in part else number, steps, completion, began_ns, began_ns + 5)
        transaction.is_final = "final" in part
        transaction.is_single_statement = "single" in part
        transaction.may_use_standby = "standby" in part
        transaction.used_standby = "standby" in part
        history.append(transaction)
    return history


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("x+1 y= | x=1 x+2 y+1 x=12 | final x=12 y=1", set()),
        ("x+1 y+1 | x+2 y+2 | x=12 y=21", {"G0"}),
        ("fail x+1 | x=1", {"G1a"}),
        ("x+1 x+2 | x=1", {"G1b", "G-single"}),
        ("x+1 y=1 | y+1 x=1", {"G1c"}),
        ("x+1 y+1 | x= y=1", {"G-single"}),
        ("x+1 | y+1 | x=1 y= | x= y=1", {"G-nonadjacent"}),
        (WRITE_SKEW, {"G2"}),
        ("x= y+1 z=1 | y= x+1 | z+1 x+2 | x=12", {"G-single"}),
        ("x= x+1 | x= x+2 | x=12", {"lost update", "G-single"}),
        ("x= x+1 | x= x+2", {"lost update", "G2"}),
        ("x+1 | x=11", {"duplicate"}),
        ("x=7", {"unknown element"}),
        ("x+1 | x+2 | x=12 | x=21", {"incompatible order"}),
        ("x+1 x=", {"internal inconsistency"}),
        ("x=1 x+1", {"internal inconsistency"}),
        ("x+1 x+2 | x+3 | x=213", {"internal inconsistency"}),
        ("x+1 | x= x=1", {"internal inconsistency", "G-single"}),
        ("x+1 | final x=", {"lost append"}),
        ("info x+1 | fail x+2 | info y+1 z=7 | final x= y=1", set()),
        ("info x+1 | x=1 | final x=", {"lost append"}),
        ("info x+1 y+1 | final x=1 | final y=", {"lost append"}),
    ],
)
def test_planted_anomaly_is_found_and_named(text: str, expected: set[str]) -> None:
    assert {anomaly.kind for anomaly in find_anomalies(parse(text))} == expected


def test_stale_read_is_explained_by_a_short_cycle() -> None:
    history = parse("x+1 | later y+1 | later y+2 | later y=12 | later x=")
    assert find_anomalies(history) == []
    (anomaly,) = find_anomalies(history, Order.REAL_TIME)
    assert_facts(anomaly, "G-single", "list 0", 1, "acknowledged")
    assert re.findall(r"T\d+", str(anomaly)) == ["T4", "T0", "T0", "T4"]


def test_forbidden_cycle_is_found_among_many_permitted_ones() -> None:
    """Each transaction has write skew with the next, and the last two also have read skew."""
    size = 2000
    history = [
        Transaction(n, n, (Read(n - 1), Read(n + 1), Append(n, 1), Append(2 * size + n, 1)), Completion.OK, 0, 1)
        for n in range(size)
    ]
    assert [anomaly.kind for anomaly in find_anomalies(history)] == ["G2"]
    history[-1].steps += (Read(3 * size - 2, (1,)),)
    assert [anomaly.kind for anomaly in find_anomalies(history)] == ["G-single"]


@pytest.mark.parametrize(
    ("text", "level", "is_permitted"),
    [
        (WRITE_SKEW, Level.REPEATABLE_READ, True),
        (WRITE_SKEW, Level.SERIALIZABLE, False),
        ("x+1 y+1 | x= y=1 x=1", Level.READ_COMMITTED, True),
        ("x+1 | x=1 x=", Level.READ_COMMITTED, False),
        ("x+1 y+1 | single x= y=1", Level.READ_COMMITTED, False),
        ("x+1 y+1 | standby x= y=1", Level.REPEATABLE_READ, False),
        ("x+1 | later single x=", Level.READ_COMMITTED, False),
        ("info x+1 | later x= | later x=1", Level.SERIALIZABLE, True),
        ("x+1 | later standby x=", Level.SERIALIZABLE, True),
        ("own x+1 | own later standby x=", Level.REPEATABLE_READ, False),
        ("x+1 | own standby x=1 | own later standby x=", Level.REPEATABLE_READ, True),
        ("x+1 | y+1 | x=1 y= | x= y=1", Level.REPEATABLE_READ, False),
        ("x+1 | y+1 | x=1 y= | standby x= y=1", Level.SERIALIZABLE, True),
        ("x+1 | y+1 | standby x=1 y= | standby x= y=1", Level.REPEATABLE_READ, False),
    ],
)
def test_guarantees_depend_on_level_and_server(text: str, level: Level, is_permitted: bool) -> None:
    checks = check_guarantees(parse(text), level)
    assert all(anomaly.kind in check.permitted for check in checks for anomaly in check.anomalies) is is_permitted


def test_only_standby_reads_of_unacknowledged_lost_commits_are_omitted() -> None:
    history = parse("standby x=1 | x=1 | standby y=1 | standby z=1 | info x+1 | y+1 | info z+1 | final x= y= z=1")
    assert omit_discarded_reads(history) == history[1:]


def test_run_without_replays_in_one_pool_mode_fails() -> None:
    problems = find_untested({"session pooling: replayed transactions": 1, "session pooling: retried reads": 0})
    assert not any("session pooling: replayed" in problem for problem in problems)
    for name in ("transaction pooling: replayed", "session pooling: retried", "route=auto", "read-only port", "G2"):
        assert any(name in problem for problem in problems)


def test_history_has_the_format_of_elle(tmp_path: Path) -> None:
    write_elle_history(parse("x+1 x=1 | info y="), tmp_path / "history.json")
    operations = json.loads((tmp_path / "history.json").read_text())
    assert [[item[name] for name in ("index", "time", "type", "process", "f", "value")] for item in operations] == [
        [0, 0, "invoke", 0, "txn", [["append", 0, 1], ["r", 0, None]]],
        [1, 0, "invoke", 1, "txn", [["r", 1, None]]],
        [2, 5, "ok", 0, "txn", [["append", 0, 1], ["r", 0, [1]]]],
        [3, 5, "info", 1, "txn", [["r", 1, None]]],
    ]


def execute(steps: Sequence[Step], snapshot: Lists) -> tuple[tuple[Step, ...], Lists]:
    """Return the steps with their results, and the lists afterwards."""
    lists = dict(snapshot)
    results: list[Step] = []
    for step in steps:
        if isinstance(step, Append):
            lists[step.key] += (step.element,)
        results.append(step if isinstance(step, Append) else Read(step.key, lists[step.key]))
    return tuple(results), lists


def generate_history(rng: random.Random) -> list[Transaction]:
    """Run a few transactions on a database that reads old versions, misreports outcomes and loses writes."""
    elements = itertools.count()
    states: list[Lists] = [{0: (), 1: ()}]
    history = []
    for number in range(rng.randint(2, 4)):
        keys = rng.choices((0, 1), k=rng.randint(1, 3))
        steps = [rng.choice((Read(key), Append(key, next(elements)))) for key in keys]
        snapshot = rng.choice(states) if rng.random() < 0.6 else {key: rng.choice(states)[key] for key in (0, 1)}
        completion = rng.choices(list(Completion), (12, 1, 2))[0]
        began_ns = number + rng.randrange(4)
        results, _ = execute(steps, snapshot)
        history.append(Transaction(number, number, results, completion, began_ns, began_ns + rng.randrange(5)))
        if rng.random() < (0.98 if completion is Completion.OK else 0.4):
            states.append(execute(steps, states[-1])[1])
    final = [Read(key, found[::-1] if rng.random() < 0.1 else found) for key, found in states[-1].items()]
    return [*history, Transaction(9, 9, tuple(final), Completion.OK, 20, 21, is_final=True)]


def is_commit_order(sequence: Sequence[Transaction], order: Order, *, is_serial: bool) -> bool:
    """Return whether each transaction has a snapshot that explains its reads, and no conflicting write since."""
    states: list[Lists] = [{0: (), 1: ()}]
    for position, transaction in enumerate(sequence):
        oldest = position if is_serial or transaction.is_final else 0
        for index, other in enumerate(sequence):
            if order is Order.REAL_TIME and other.completion is Completion.OK and other.ended_ns < transaction.began_ns:
                oldest = max(oldest, index + 1)
        if not any(
            (transaction.completion is Completion.INFO or execute(transaction.steps, state)[0] == transaction.steps)
            and all(state[key] == states[-1][key] for key, _ in transaction.appends)
            for state in states[oldest:]
        ):
            return False
        states.append(execute(transaction.steps, states[-1])[1])
    return True


def has_execution(history: Sequence[Transaction], order: Order, *, is_serial: bool) -> bool:
    *others, final = history
    certain = [transaction for transaction in others if transaction.completion is Completion.OK]
    unknown = [transaction for transaction in others if transaction.completion is Completion.INFO]
    return any(
        is_commit_order([*sequence, final], order, is_serial=is_serial)
        for count in range(len(unknown) + 1)
        for chosen in itertools.combinations(unknown, count)
        for sequence in itertools.permutations([*certain, *chosen])
    )


@pytest.mark.parametrize("order", [Order.NONE, Order.REAL_TIME])
def test_checker_agrees_with_a_search_through_all_executions(order: Order) -> None:
    rng = random.Random(1)
    results: Counter[tuple[bool, bool]] = Counter()
    for _ in range(1500):
        history = generate_history(rng)
        kinds = {anomaly.kind for anomaly in find_anomalies(history, order)}
        expected = has_execution(history, order, is_serial=True), has_execution(history, order, is_serial=False)
        assert (not kinds, kinds <= PERMITTED_WITH_SNAPSHOTS) == expected, history
        results[expected] += 1
    assert results.keys() == {(True, True), (False, True), (False, False)}
