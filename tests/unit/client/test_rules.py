"""The decision table, the retry budget, positions, keys and the hash of arguments."""

import re
from dataclasses import dataclass, make_dataclass, replace
from decimal import Decimal
from enum import IntEnum
from pathlib import Path
from typing import Any, NamedTuple

import pydantic
import pytest
from django.utils.datastructures import MultiValueDict
from psycopg_pool import AsyncConnectionPool, ConnectionPool
from pydantic import BaseModel, Field, create_model
from starlette.datastructures import QueryParams

from holdfast_client import PRIMARY, AsyncDatabase, Database, FencingToken, InvalidKey, RetryPolicy, rules
from holdfast_client.encoding import hash_call
from holdfast_client.rules import Action, Cause, Failure, Phase, Progress
from tests.support.project_files import ROOT

HINT = "class=default retry_after_ms=250"
RETRY, BUDGET, ORIGINAL, OVERLOADED = (
    Action.RETRY,
    Action.RETRY_ON_BUDGET,
    Action.RAISE_ORIGINAL,
    Action.RAISE_OVERLOADED,
)
LOST, DOUBT, OTHER = Cause.SERVER_LOST, Cause.COMMIT_IN_DOUBT, Cause.OTHER
TABLE = [
    # SQLSTATE, severity, detail, meaning before and during COMMIT
    ("08007", "ERROR", "", LOST, DOUBT),
    ("08007", "FATAL", "", LOST, DOUBT),
    ("VC001", "ERROR", "", OTHER, Cause.COMMITTED),
    ("40001", "ERROR", "", Cause.CONFLICT, Cause.CONFLICT),
    ("40P01", "ERROR", "", Cause.CONFLICT, Cause.CONFLICT),
    ("57P01", "ERROR", "", LOST, LOST),
    ("57P01", "FATAL", "", LOST, DOUBT),
    *(
        (state, severity, HINT, Cause.OVERLOAD, Cause.OVERLOAD)
        for state in ("57P03", "53300", "53400")
        for severity in ("ERROR", "FATAL")
    ),
    ("53400", "ERROR", "state=refused", Cause.OVERLOAD, Cause.OVERLOAD),
    ("53100", "ERROR", "", OTHER, OTHER),
    ("53100", "FATAL", "", Cause.OVERLOAD, DOUBT),
    ("57014", "ERROR", "", OTHER, OTHER),
    ("57014", "FATAL", "", LOST, DOUBT),
    ("25P03", "FATAL", "", LOST, DOUBT),
    ("25P04", "FATAL", "", OTHER, DOUBT),
    ("0A000", "ERROR", "", Cause.STALE_SESSION, Cause.STALE_SESSION),
    ("0A000", "FATAL", "", Cause.STALE_SESSION, DOUBT),
    ("55000", "ERROR", "", OTHER, OTHER),
    ("55000", "FATAL", "", OTHER, DOUBT),
    ("22023", "ERROR", "", OTHER, OTHER),
    ("28000", "FATAL", "", OTHER, DOUBT),
    ("23505", "ERROR", "Key (note)=(retry_after_ms=1) already exists.", OTHER, OTHER),
    (None, "FATAL", "server closed the connection", LOST, DOUBT),
]


@pytest.mark.parametrize(("sqlstate", "severity", "text", "before", "during"), TABLE)
def test_error_has_its_documented_meaning(
    sqlstate: str, severity: str, text: str, before: Cause, during: Cause
) -> None:
    failure = Failure(Phase.WORK, sqlstate, text, severity == "FATAL")
    assert (rules.classify(failure), rules.classify(replace(failure, phase=Phase.COMMIT))) == (before, during)


def test_table_covers_every_documented_error() -> None:
    documented = re.findall(r"^\| (\w{5}) \| (ERROR|FATAL) \|", (ROOT / "docs/client/errors.md").read_text(), re.M)
    assert documented
    assert set(documented) <= {row[:2] for row in TABLE}


@pytest.mark.parametrize(
    ("message", "cause"),
    [
        ("connection failed: Connection refused", LOST),
        ("FATAL:  the database system is starting up", LOST),
        ('FATAL:  password authentication failed for user "app"', OTHER),
        ('FATAL:  database "shp" does not exist', OTHER),
        ("FATAL:  sorry, too many clients already", Cause.OVERLOAD),
        ("FATAL:  no primary could be reached\nDETAIL:  retry_after_ms=900", Cause.OVERLOAD),
    ],
)
def test_failed_login_is_classified_by_its_message(message: str, cause: Cause) -> None:
    assert rules.classify(Failure(Phase.CONNECT, None, message, True)) is cause


@pytest.mark.parametrize(
    ("cause", "hint_s", "progress", "policy", "action"),
    [
        (LOST, None, {"has_budget": False}, {}, RETRY),
        (Cause.CONFLICT, None, {"attempts": 9999}, {}, RETRY),
        (LOST, None, {"remaining_s": 0.01}, {}, Action.RAISE_DEADLINE),
        (LOST, None, {}, {"max_attempts": 1}, ORIGINAL),
        (DOUBT, None, {"is_in_doubt": True}, {}, RETRY),
        (Cause.OVERLOAD, 1, {}, {}, BUDGET),
        (Cause.OVERLOAD, 6, {}, {}, OVERLOADED),
        (Cause.OVERLOAD, None, {}, {}, OVERLOADED),
        (Cause.OVERLOAD, 6, {}, {"use_hints": False}, BUDGET),
        (Cause.OVERLOAD, 1, {}, {"max_attempts": 1}, OVERLOADED),
        (Cause.OVERLOAD, 1, {"has_budget": False}, {}, OVERLOADED),
        (Cause.OVERLOAD, 1, {"has_budget": False, "is_in_doubt": True}, {}, RETRY),
        (Cause.POOL_EXHAUSTED, None, {}, {}, OVERLOADED),
        (Cause.POOL_EXHAUSTED, None, {"is_in_doubt": True}, {}, RETRY),
        (Cause.STALE_SESSION, None, {}, {}, RETRY),
        (Cause.STALE_SESSION, None, {"was_session_stale": True}, {}, ORIGINAL),
        (Cause.DEADLINE, None, {}, {}, Action.RAISE_DEADLINE),
        (OTHER, None, {}, {}, ORIGINAL),
    ],
)
def test_failure_leads_to_its_action(
    cause: Cause, hint_s: float | None, progress: dict[str, Any], policy: dict[str, Any], action: Action
) -> None:
    assert rules.decide(cause, hint_s, replace(Progress(1, 5), **progress), RetryPolicy(**policy))[0] is action


@pytest.mark.parametrize("cause", Cause)
def test_call_that_ends_in_doubt_never_reports_another_error(cause: Cause) -> None:
    assert rules.decide(cause, None, Progress(1, 0, is_in_doubt=True), RetryPolicy())[0] is Action.RAISE_UNKNOWN


def test_delay_is_the_hint_or_a_bounded_exponential_backoff() -> None:
    assert (
        rules.decide(Cause.OVERLOAD, Failure(Phase.WORK, "53300", HINT).hint_s, Progress(1, 5), RetryPolicy())[1]
        == 0.25
    )
    assert [rules.decide(LOST, None, Progress(n, 5), RetryPolicy())[1] for n in (1, 2, 99)] == [0.02, 0.04, 1]


@pytest.mark.parametrize(("ratio", "calls", "retries"), [(0.1, 1000, 100), (0.1, 5, 3), (0, 100, 0), (None, 100, 100)])
def test_budget_limits_retries_however_many_calls_preceded_the_overload(
    ratio: float | None, calls: int, retries: int
) -> None:
    budget = rules.RetryBudget(ratio)
    budget.calls = 10**6
    for start_s in (0, rules.BUDGET_PERIOD_S):
        for _ in range(calls):
            budget.calls += 1
            is_allowed = budget.has_allowance(start_s)
            budget.retries += is_allowed
        assert budget.retries == retries


@pytest.mark.parametrize(("earlier", "later"), [("1:0/F", "1:0/10"), ("9:FF/0", "10:0/1"), ("1:0/FFFFFFFF", "1:1/0")])
def test_position_never_moves_backwards(earlier: str, later: str) -> None:
    assert rules.advance_position(earlier, later) == rules.advance_position(later, earlier) == later
    assert (rules.advance_position(PRIMARY, later), rules.advance_position(later, PRIMARY)) == (later, PRIMARY)


@pytest.mark.parametrize("key", ["", "x" * 256, "a\0", "a\nb", "\ud800", 7])
def test_invalid_key_is_rejected(key: Any) -> None:
    with pytest.raises(InvalidKey):
        rules.validate_key(key)


def test_token_of_a_later_epoch_is_greater_as_a_number_too() -> None:
    assert int(FencingToken(2, 1)) > int(FencingToken(1, 10**9)) > int(FencingToken(1, 1))


@dataclass
class Line:
    price: Decimal


def test_hash_ignores_order_of_keys_but_no_difference_in_content() -> None:
    assert hash_call("f", {"a": {"x": 1, 2: {3, 11}}, "b": 1}) == hash_call("f", {"b": 1, "a": {2: {11, 3}, "x": 1}})
    values = [None, 0, False, "0", b"0", [0], {0}, {0: 0}, {"0": 0}, [1, 2], [2, 1], Line(Decimal(1)), Line(Decimal(2))]
    assert len({hash_call(name, {"a": value}) for value in values for name in "fg"}) == 2 * len(values)
    with pytest.raises(TypeError, match="ignore="):
        hash_call("f", {"a": [object()]})


def test_hash_distinguishes_classes_with_the_same_content() -> None:
    factories: list[Any] = [make_dataclass, NamedTuple]
    classes: list[Any] = []
    for name in ("Deposit", "Withdrawal"):
        classes += [make(f"{name}{number}", [("cents", int)]) for number, make in enumerate(factories)]
        classes.append(create_model(name, cents=(int, ...)))
    enums: Any = IntEnum
    values = [each(cents=1) for each in classes] + [enums(name, "FIRST")(1) for name in ("Size", "Colour")]
    assert len({hash_call("f", {"a": value}) for value in values}) == len(values)


def test_hash_covers_fields_that_a_model_does_not_serialize() -> None:
    class Method(BaseModel):
        keys: int = Field(default=0, exclude=True)

    class Card(Method):
        number: int

    class Payment(BaseModel):
        method: Method

    methods = [Method(), Method(keys=1), Card(number=1), Card(number=2)]
    assert len({hash_call("f", {"a": Payment(method=method)}) for method in methods}) == len(methods)


@pytest.mark.parametrize(
    ("kind", "template"),
    [
        (pydantic.HttpUrl, "https://user:{}@example.org"),
        (pydantic.PostgresDsn, "postgresql://user:{}@a,b/db"),
        (pydantic.SecretStr, "{}"),
        (pydantic.IPvAnyAddress, "127.0.0.{}"),
        (pydantic.AwareDatetime, "2020-01-0{}T00:00Z"),
        (Path, "{}"),
        (QueryParams, "item={}&item=z"),
        (lambda text: MultiValueDict({"item": [text, "z"]}), "{}"),
    ],
)
def test_hash_covers_the_whole_content_of_ordinary_arguments(kind: Any, template: str) -> None:
    parse = pydantic.TypeAdapter(kind).validate_python if kind.__module__.startswith("pydantic") else kind
    first, same, other = (hash_call("f", {"a": parse(template.format(number))}) for number in (1, 1, 2))
    assert first == same != other


def test_mistakes_in_the_setup_name_their_fix() -> None:
    db = Database(ConnectionPool(open=False))

    async def coroutine(tx: Any) -> None: ...

    mistakes: dict[str, Any] = {
        "Use AsyncDatabase": lambda: Database(AsyncConnectionPool(open=False)),
        "arun": lambda: AsyncDatabase("default"),
        "ConnectionPool": lambda: Database("postgresql://db/app"),
        "plain function": lambda: db.transaction()(coroutine),
        "Rename": lambda: db.transaction()(lambda tx, key=None: None),
        "no such parameters": lambda: db.transaction(ignore=["now"])(lambda tx: None),
        "positive": lambda: db.transaction(deadline=0)(lambda tx: None),
    }
    for hint, mistake in mistakes.items():
        with pytest.raises((TypeError, ValueError), match=hint):
            mistake()
