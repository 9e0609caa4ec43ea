"""The consumer's choice between a retry and a dead letter, and the checks of the drill ``cdc-kafka``."""

import json
import uuid
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace
from typing import Any

import psycopg
import pytest
from sqlalchemy.exc import DBAPIError

from holdfast_client import KeyReused, OutcomeUnknown, Unavailable
from shop import consumer, sales
from shop_drills.kafka.checks import Delivery, check_topic


def encode(age: timedelta = timedelta(), **changes: object) -> bytes:
    identifiers = {"event_id": str(uuid.uuid4()), "order_id": str(uuid.uuid4())}
    placed_at = (datetime.now(UTC) - age).isoformat()
    return json.dumps({**identifiers, "customer": "a", "total_cents": 1, "placed_at": placed_at, **changes}).encode()


async def process(monkeypatch: pytest.MonkeyPatch, value: bytes | None, *errors: Exception) -> list[str]:
    """Return what has happened to a message, whose first attempts raise ``errors``."""
    remaining = list(errors)
    outcomes = []

    async def add_order(*_: object, **__: object) -> None:
        if remaining:
            raise remaining.pop(0)
        outcomes.append("applied")

    async def send_and_wait(topic: str, value: bytes, key: bytes, **_: object) -> None:
        assert len(value) + len(key) < 1_000_000
        outcomes.append(topic)

    monkeypatch.setattr(sales, "add_order", add_order)
    message = SimpleNamespace(value=value, key=b"a", partition=0, offset=0)
    await consumer.process(message, SimpleNamespace(send_and_wait=send_and_wait))
    return outcomes


def wrap(error: psycopg.Error) -> DBAPIError:
    return DBAPIError("statement", None, error)


@pytest.mark.parametrize(
    "value",
    [None, b"\xff", b"{}", b"x" * 2**20, encode(total_cents=-1), encode(sales.MAX_EVENT_AGE + timedelta(hours=1))],
    ids=range(6),
)
async def test_invalid_or_outdated_message_is_a_dead_letter(monkeypatch: pytest.MonkeyPatch, value: Any) -> None:
    assert await process(monkeypatch, value) == [consumer.DEAD_LETTER_TOPIC]


@pytest.mark.parametrize(
    "error", [KeyReused("key"), wrap(psycopg.errors.NumericValueOutOfRange()), wrap(psycopg.DataError("NUL"))]
)
async def test_message_that_the_database_rejects_is_a_dead_letter(
    monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    assert await process(monkeypatch, encode(), error) == [consumer.DEAD_LETTER_TOPIC]


async def test_message_is_applied_after_an_outage(monkeypatch: pytest.MonkeyPatch) -> None:
    assert await process(monkeypatch, encode(), Unavailable(), OutcomeUnknown()) == ["applied"]


async def test_error_that_is_not_the_messages_fault_stops_the_consumer(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(DBAPIError):
        await process(monkeypatch, encode(), wrap(psycopg.errors.UndefinedTable()))


def test_keys_outlast_every_copy_of_an_event() -> None:
    assert sales.OUTBOX_RETENTION + consumer.TOPIC_RETENTION < sales.MAX_EVENT_AGE < sales.KEY_TTL


@pytest.mark.parametrize(
    ("topic", "expected"),
    [("123", None), ("12123", None), ("13", "lacks 1"), ("1234", "that the database lacks"), ("2123", "out of order")],
)
def test_topic_may_only_repeat_orders(topic: str, expected: str | None) -> None:
    problems = check_topic([Delivery("a", order, 0) for order in topic], {"a": list("123")}, set("123"))
    assert [expected is not None and expected in problem for problem in problems] == ([True] if expected else [])
