"""The rows and temporary files that each database has written in the last minute."""

import pytest

from holdfast.core.model.client_errors import WINDOW_S
from holdfast.core.model.errors import PostgresError
from holdfast.features.monitoring.response import usage
from holdfast.features.monitoring.response.types import DatabaseUsage
from holdfast.features.monitoring.response.usage import UsageHistory
from holdfast.features.monitoring.response.work_rules import SPILL_BYTES_MIN
from tests.support.agent.context import fake, returning


class Statistics:
    """A server with the database ``shop``, whose OID is 5."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now_s = 0.0
        self.spills: object = {}
        self.history = UsageHistory(fake(), lambda: self.now_s)
        extension = fake(fetch=returning(lambda session, query: self.spills))
        monkeypatch.setattr(usage, "find_extension", returning(lambda session: extension))
        monkeypatch.setattr(usage, "read_texts", returning(lambda *args: {"5:a": "table a", "5:b": "table b"}))

    async def measure(self, now_s: float, rows: int = 0, temp_bytes: int = 0) -> DatabaseUsage:
        self.now_s = now_s
        (measured,) = await self.history.measure(fake(fetch=returning(lambda query: [(5, "shop", rows, temp_bytes)])))
        return measured


async def test_rows_are_counted_since_the_last_sample_before_the_window(monkeypatch: pytest.MonkeyPatch) -> None:
    statistics = Statistics(monkeypatch)
    for now_s, rows, period_s, written in (
        (100, 1000, 0, 1000),
        (104, 1001, 4, 1001),  # too soon to be kept
        (105, 1002, 5, 1002),
        (100 + WINDOW_S, 1010, WINDOW_S, 10),
        (104 + WINDOW_S, 1000, WINDOW_S + 4, 0),
        (105 + WINDOW_S, 1010, WINDOW_S, 8),
        (106 + WINDOW_S, 3, WINDOW_S + 1, 3),  # after a reset
    ):
        assert await statistics.measure(now_s, rows) == DatabaseUsage("shop", period_s, written, 0)


@pytest.mark.parametrize(
    ("spills", "temp_bytes", "statement"),
    [
        ({"5:a": 101, "5:b": 2, "6:c": 900}, SPILL_BYTES_MIN, "table b"),
        ({"5:a": 101, "5:b": 2}, SPILL_BYTES_MIN - 1, ""),
        ({"5:a": 100}, SPILL_BYTES_MIN, ""),
        (PostgresError("not installed"), SPILL_BYTES_MIN, ""),
    ],
)
async def test_large_spill_names_the_statement_that_has_added_most(
    monkeypatch: pytest.MonkeyPatch, spills: object, temp_bytes: int, statement: str
) -> None:
    statistics = Statistics(monkeypatch)
    statistics.spills = {"5:a": 100}
    await statistics.measure(0, temp_bytes=7)
    statistics.spills = spills
    assert await statistics.measure(10, temp_bytes=7 + temp_bytes) == DatabaseUsage(
        "shop", 10, 0, temp_bytes, statement
    )
