"""Canonical text form of values for reconciliation."""

from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from uuid import UUID

import pytest
from hypothesis import given
from hypothesis import strategies as st

from holdfast.features.incident.reconcile.values import canonicalize

ZONED, UNZONED = "timestamp with time zone", "timestamp without time zone"


@pytest.mark.parametrize(
    ("type_name", "same"),
    [
        ("numeric", ["1", "1.0", "1.00", "01", "+1", "1e0", "100e-2", " 1 ", "0.1e1"]),
        ("numeric", ["0", "-0", "0.000", "-0e7"]),
        ("numeric", ["-0.001", "-1e-3", "-.00100"]),
        ("numeric", ["120000", "1.2e5"]),
        ("numeric", ["NaN", "nan"]),
        ("integer", ["7", "7.0", "+7", "007", "70e-1"]),
        ("double precision", ["0.1", "1e-1", ".10"]),
        ("double precision", ["0", "-0.0"]),
        ("boolean", ["t", "true", "TRUE", "yes", "1", "on"]),
        ("boolean", ["f", "false", "0", "No"]),
        (
            "uuid",
            [
                "a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11",
                "A0EEBC99-9C0B-4EF8-BB6D-6BB9BD380A11",
                "{a0eebc999c0b4ef8bb6d6bb9bd380a11}",
            ],
        ),
        (
            ZONED,
            [
                "2026-11-21 11:06:53.5+00",
                "2026-11-21T11:06:53.500Z",
                "2026-11-21 12:06:53.5 +01:00",
                "2026-11-21 06:06:53,500000-0500",
                "2026-11-21 11:06:53.5",
                "2026-11-21 11:06:53.5 UTC",
            ],
        ),
        (ZONED, ["2026-12-31 24:00", "2027-01-01"]),
        (UNZONED, ["2026-11-21 11:06", "2026-11-21T11:06:00.000"]),
        ("date", ["2026-01-02", "2026-1-2"]),
        ("bpchar", ["DE", "DE  "]),
        ("public.citext", ["Ann@example.com", "ann@EXAMPLE.com"]),
    ],
)
def test_equal_values_have_same_canonical_text(type_name: str, same: list[str]) -> None:
    assert len({canonicalize(text, type_name) for text in same}) == 1
    assert canonicalize(same[0], type_name) is not None


@pytest.mark.parametrize(
    ("type_name", "text"),
    [
        ("numeric", "1,000.00"),
        ("numeric", ""),
        ("numeric", "1_000"),
        ("numeric", "٣"),
        ("numeric", "1e999999999"),
        ("integer", "7.5"),
        ("integer", "2147483648"),
        ("smallint", "-32769"),
        ("bigint", "1e30"),
        ("double precision", "1e400"),
        ("double precision", "1e-400"),
        ("real", "-3.4028236e38"),
        ("real", "7e-46"),
        ("boolean", "maybe"),
        ("uuid", "a0eebc99"),
        (ZONED, "yesterday"),
        (ZONED, "2026-02-30"),
        (ZONED, "2026-01-01 25:00"),
        (ZONED, "0000-01-01"),
        (ZONED, "999999-01-01"),
        (UNZONED, "2026-11-21 11:06+01"),
        ("date", "2026-11-21 11:06"),
        ("text", "a\x00b"),
        ("text", "\ud800"),
        ("real", "0\x1f"),
    ],
)
def test_invalid_value_has_no_canonical_text(type_name: str, text: str) -> None:
    assert canonicalize(text, type_name) is None


@pytest.mark.parametrize(
    ("type_name", "expected"),
    [
        ("smallint", {"-32769": None, "-32768": "-32768", "32767": "32767", "32768": None}),
        ("bigint", {str(-(2**63)): str(-(2**63)), str(2**63 - 1): str(2**63 - 1), str(2**63): None}),
        ("numeric", {"1e131071": "1" + "0" * 131_071, "1e131072": None}),
        ("numeric", {"1e-16383": "0." + "0" * 16_382 + "1", "1e-16384": None}),
        ("numeric", {"+inf": "Infinity", "-INF": "-Infinity", "012.50": "12.5", "-5e1": "-50", "0.0": "0"}),
        ("real", {"3.4028235e38": "3.4028235e+38", "1e-45": "1e-45", "0e-400": "0.0"}),
        ("real", {"+Infinity": "Infinity", "2": "2.0", "-0": "0.0", "two": None}),
        ("boolean", {"ON": "true", "off": "false"}),
        ("uuid", {"{" + "0" * 32 + "0": None, "0" + "0" * 32 + "}": None}),
        ("date", {"2000-02-29": "2000-02-29", "2100-02-29": None, "2400-2-29": "2400-02-29", "2025-02-29": None}),
        ("date", {"2026-12-31": "2026-12-31", "2026-13-01": None, "2026-00-01": None, "2026-01-00": None}),
        ("date", {"0001-01-01 AD": "0001-01-01", "0001-12-31 bc": "0001-12-31 BC", "0000-01-01 BC": None}),
        ("date", {"4712-01-01 BC": "4712-01-01 BC", "4714-01-01 BC": None, "-Infinity": "-infinity"}),
        (UNZONED, {"2026-01-01 23:59:59.9999994": "2026-01-01 23:59:59.999999", "Infinity": "infinity"}),
        (UNZONED, {"2026-01-01 23:59:59.9999995": "2026-01-02 00:00:00.000000"}),
        (UNZONED, {"2026-01-01 01:02:60": "2026-01-01 01:03:00.000000", "2026-01-01 01:02:61": None}),
        (UNZONED, dict.fromkeys(f"2026-01-01 {at}" for at in ("01:60", "24:01", "24:00:01", "24:00:00.000001"))),
        (ZONED, {"2026-01-01 16:00+15:59:59": "2026-01-01 00:00:01.000000+00"}),
        (ZONED, dict.fromkeys(f"2026-01-01 00:00{zone}" for zone in ("+16", "+01:60", "+01:00:60"))),
        (ZONED, {"0001-01-01 00:00+01": "0001-12-31 23:00:00.000000+00 BC"}),
    ],
)
def test_limits_and_spelling_are_those_of_postgresql(type_name: str, expected: dict[str, str | None]) -> None:
    assert {text: canonicalize(text, type_name) for text in expected} == expected


def test_text_and_unknown_types_are_unchanged() -> None:
    for type_name in ("text", "character varying", "jsonb", "app.mood"):
        assert canonicalize(" A ", type_name) == " A "


@given(st.decimals(allow_nan=False, allow_infinity=False, places=6), st.decimals(allow_nan=False, allow_infinity=False))
def test_canonical_numbers_match_only_if_equal(one: Decimal, other: Decimal) -> None:
    texts = canonicalize(str(one), "numeric"), canonicalize(str(other), "numeric")
    if texts[0] is not None and texts[1] is not None:
        assert (texts[0] == texts[1]) is (one == other)
        assert Decimal(texts[0]) == one


zones = st.integers(-14 * 60, 14 * 60).map(lambda minutes: timezone(timedelta(minutes=minutes)))
timestamps = st.datetimes(datetime(1, 1, 3), datetime(9999, 12, 29))


@given(timestamps, zones, zones)
def test_canonical_timestamp_is_independent_of_time_zone(
    timestamp: datetime, zone: timezone, other_zone: timezone
) -> None:
    instant = timestamp.replace(tzinfo=zone)
    text = canonicalize(instant.isoformat(), ZONED)
    assert text == canonicalize(instant.astimezone(other_zone).isoformat(" "), ZONED)
    assert text is not None
    assert datetime.fromisoformat(text) == instant.astimezone(UTC)


@given(st.dates())
def test_iso_date_is_canonical(day: date) -> None:
    assert canonicalize(day.isoformat(), "date") == day.isoformat()


@given(st.uuids(), st.booleans())
def test_canonical_uuid_ignores_case_and_hyphens(value: UUID, upper: bool) -> None:
    assert canonicalize(str(value).upper() if upper else value.hex, "uuid") == str(value)


@given(st.text(), st.sampled_from(["numeric", "integer", "real", "uuid", "boolean", "date", ZONED, UNZONED, "text"]))
def test_canonicalize_is_idempotent(text: str, type_name: str) -> None:
    once = canonicalize(text, type_name)
    if once is not None:
        assert canonicalize(once, type_name) == once
