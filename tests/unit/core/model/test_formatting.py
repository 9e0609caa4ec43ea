"""Numbers and times in messages."""

from datetime import UTC, datetime, timedelta

import pytest

from holdfast.core.model.formatting import (
    fold_statement,
    format_bytes,
    format_duration,
    format_period,
    format_utc,
    pluralize,
)


def test_duration_changes_its_unit_where_rounding_would_overflow() -> None:
    texts = {
        0: "0 ms",
        0.049: "<0.1 ms",
        0.05: "0.1 ms",
        9.94: "9.9 ms",
        9.95: "10 ms",
        999.4: "999 ms",
        999.5: "1.00 s",
        59_994: "59.99 s",
        59_995: "1 min 0 s",
        3_599_000: "59 min 59 s",
        3_600_000: "60 min 0 s",
    }
    assert {ms: format_duration(ms) for ms in texts} == texts


def test_period_uses_the_largest_unit_of_which_it_has_two() -> None:
    texts = {119: "119 s", 120: "2 min", 7199: "119 min", 7200: "2 h", 172_799: "47 h", 172_800: "2 days"}
    assert {seconds: format_period(seconds) for seconds in texts} == texts


def test_size_uses_binary_units() -> None:
    texts = {
        0: "0 B",
        1023: "1023 B",
        1024: "1.0 KiB",
        1000 * 2**10: "1000.0 KiB",
        3 * 2**29: "1.5 GiB",
        2**50: "1024.0 TiB",
    }
    assert {size_bytes: format_bytes(size_bytes) for size_bytes in texts} == texts


@pytest.mark.parametrize("year", [1970, 2000, 2027, 2028, 2100])
def test_time_agrees_with_the_calendar(year: int) -> None:
    for month in range(1, 13):
        start = datetime(year, month, 1, tzinfo=UTC)
        for time in (start, start + timedelta(days=28, milliseconds=-1)):
            assert format_utc(round(time.timestamp() * 1000)) == time.isoformat(" ", "milliseconds")


def test_only_one_is_singular() -> None:
    assert [pluralize(count, "row") for count in (0, 1, 2)] == ["0 rows", "1 row", "2 rows"]


def test_long_statement_keeps_both_ends_within_the_limit() -> None:
    assert [fold_statement(text, 10) for text in ("0123456789", "0123456789a")] == ["0123456789", "01234 … 9a"]
