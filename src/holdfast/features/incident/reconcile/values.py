"""Canonical text forms of values, valid as PostgreSQL input, so that for example 1.0 and 1.00 compare equal."""

import re
from collections.abc import Callable, Mapping
from decimal import Decimal
from typing import Final

_WHITESPACE = " \t\n\r\v\f"
"""White space that PostgreSQL ignores around a value. Python's default set is larger."""
_SURROGATE = re.compile("[\ud800-\udfff]")
_DAY_US = 86_400_000_000
_MAX_DIGITS = 131_072
_MAX_SCALE = 16_383
"""Limits of type numeric before and after the decimal point."""
_YEARS = range(-4711, 294_001)
"""Slightly less than the range of PostgreSQL's timestamps."""
_NUMBER = re.compile(r"[+-]?(?:[0-9]+\.?[0-9]*|\.[0-9]+)(?:[eE][+-]?[0-9]{1,9})?\Z")
_CANONICAL_NUMBER = re.compile(r"(?:0|-?[1-9][0-9]{0,30}(?:\.[0-9]{0,30}[1-9])?)\Z")
"""Fast path for numbers that are already canonical."""
_SPECIAL_NUMBERS = {
    "infinity": "Infinity",
    "inf": "Infinity",
    "-infinity": "-Infinity",
    "-inf": "-Infinity",
    "nan": "NaN",
}
_TRUE = {"t", "true", "y", "yes", "on", "1"}
_FALSE = {"f", "false", "n", "no", "off", "0"}
_DATE = r"(?P<year>[0-9]{4,6})-(?P<month>[0-9]{1,2})-(?P<day>[0-9]{1,2})"
_TIME = r"(?P<hour>[0-9]{1,2}):(?P<minute>[0-9]{2})(?::(?P<second>[0-9]{2})(?:[.,](?P<part>[0-9]+))?)?"
_ZONE = r"(?P<zone>Z|UTC|GMT|(?P<sign>[+-])(?P<zh>[0-9]{1,2})(?::?(?P<zm>[0-9]{2}))?(?::?(?P<zs>[0-9]{2}))?)"
_TIMESTAMP = re.compile(rf"{_DATE}(?:[ Tt]\s*{_TIME}\s*{_ZONE}?)?(?P<era> (?:BC|AD))?\Z", re.IGNORECASE)
_UUID = re.compile(r"[0-9a-f]{32}\Z")
_INTEGER_BITS = {"smallint": 16, "integer": 32, "bigint": 64}
_FLOAT_BOUNDS = {"real": (2.0**-150, 2.0**128 - 2.0**103), "double precision": (0.0, float("inf"))}
"""The magnitudes that are rounded to zero and to infinity. PostgreSQL rejects both as out of range."""


def canonicalize(text: str, type_name: str) -> str | None:
    """Return the canonical text of a value, or None if it is invalid. ``type_name`` is as from ``format_type``.

    Values of unsupported types are returned unchanged. A timestamptz without a zone is taken as UTC; a timestamp must
    not have one.
    """
    if "\x00" in text or (not text.isascii() and _SURROGATE.search(text) is not None):
        return None  # PostgreSQL cannot store such text
    normalize = _NORMALIZERS.get(type_name.rpartition(".")[2])
    return text if normalize is None else normalize(text, type_name)


def is_supported_type(type_name: str) -> bool:
    return type_name.rpartition(".")[2] in _NORMALIZERS


def _normalize_number(text: str) -> str | None:
    """Return the number without an exponent or redundant zeros."""
    trimmed = text.strip(_WHITESPACE)
    if _CANONICAL_NUMBER.match(trimmed) is not None:
        return trimmed
    if _NUMBER.match(trimmed) is None:
        return None
    sign, digits, exponent = Decimal(trimmed).as_tuple()
    assert isinstance(exponent, int)
    written = "".join(map(str, digits)).lstrip("0")
    significant = written.rstrip("0")
    if not significant:
        return "0"
    exponent += len(written) - len(significant)
    if len(significant) + exponent > _MAX_DIGITS or -exponent > _MAX_SCALE:
        return None
    if exponent >= 0:
        integer_part = significant + "0" * exponent
        fraction = ""
    else:
        padded = significant.rjust(1 - exponent, "0")
        integer_part = padded[:exponent]
        fraction = "." + padded[exponent:]
    return ("-" if sign else "") + integer_part + fraction


def _normalize_numeric(text: str, _: str) -> str | None:
    return _normalize_number(text) or _SPECIAL_NUMBERS.get(text.strip(_WHITESPACE).lower().removeprefix("+"))


def _normalize_integer(text: str, type_name: str) -> str | None:
    number = _normalize_number(text)
    if number is None or "." in number or len(number) > 20:
        return None
    limit = 1 << (_INTEGER_BITS[type_name] - 1)
    return number if -limit <= int(number) < limit else None


def _normalize_float(text: str, type_name: str) -> str | None:
    infinite = _SPECIAL_NUMBERS.get(text.strip(_WHITESPACE).lower().removeprefix("+"))
    if infinite is not None:
        return infinite
    if _NUMBER.match(text.strip(_WHITESPACE)) is None:
        return None
    value = float(text.strip(_WHITESPACE)) + 0.0  # turns -0.0 into 0.0
    low, high = _FLOAT_BOUNDS[type_name.rpartition(".")[2]]
    return repr(value) if low < abs(value) < high or _normalize_number(text) == "0" else None


def _normalize_boolean(text: str, _: str) -> str | None:
    word = text.strip(_WHITESPACE).lower()
    if word in _TRUE:
        return "true"
    return "false" if word in _FALSE else None


def _normalize_uuid(text: str, _: str) -> str | None:
    digits = text.strip(_WHITESPACE).lower()
    if digits.startswith("{") and digits.endswith("}"):
        digits = digits[1:-1]
    digits = digits.replace("-", "")
    if _UUID.match(digits) is None:
        return None
    return "-".join((digits[:8], digits[8:12], digits[12:16], digits[16:20], digits[20:]))


def _normalize_bpchar(text: str, _: str) -> str:
    return text.rstrip(" ")


def _normalize_citext(text: str, _: str) -> str:
    return text.lower()


def _normalize_date(text: str, _: str) -> str | None:
    word = text.strip(_WHITESPACE).lower()
    if word in ("infinity", "-infinity"):
        return word
    match = _TIMESTAMP.match(text.strip(_WHITESPACE))
    if match is None or match["hour"] is not None:
        return None
    day = _parse_days(match)
    return None if day is None else _format_date(day)


def _normalize_timestamptz(text: str, _: str) -> str | None:
    return _normalize_datetime(text, has_zone=True)


def _normalize_timestamp(text: str, _: str) -> str | None:
    return _normalize_datetime(text, has_zone=False)


def _normalize_datetime(text: str, *, has_zone: bool) -> str | None:
    word = text.strip(_WHITESPACE).lower()
    if word in ("infinity", "-infinity"):
        return word
    match = _TIMESTAMP.match(text.strip(_WHITESPACE))
    if match is None or (match["zone"] is not None and not has_zone):
        return None
    day = _parse_days(match)
    time_us = _parse_time_us(match)
    offset_us = _parse_offset_us(match)
    if day is None or time_us is None or offset_us is None:
        return None
    day, time_us = divmod(day * _DAY_US + time_us - offset_us, _DAY_US)
    seconds, fraction = divmod(time_us, 1_000_000)
    date, _, era = _format_date(day).partition(" ")
    clock = f"{seconds // 3600:02}:{seconds // 60 % 60:02}:{seconds % 60:02}.{fraction:06}"
    return f"{date} {clock}{'+00' if has_zone else ''}{' ' + era if era else ''}"


def _parse_time_us(match: re.Match[str]) -> int | None:
    if match["hour"] is None:
        return 0
    hour = int(match["hour"])
    minute = int(match["minute"])
    second = int(match["second"] or 0)
    fraction = match["part"] or "0"
    part_us = int(f"{fraction:0<6}"[:6]) + (fraction[6:7] >= "5")  # PostgreSQL keeps microseconds, and rounds
    if minute > 59 or second > 60 or hour > 24 or (hour == 24 and (minute or second or part_us)):
        return None
    return ((hour * 60 + minute) * 60 + second) * 1_000_000 + part_us


def _parse_offset_us(match: re.Match[str]) -> int | None:
    if match["sign"] is None:
        return 0
    hours = int(match["zh"])
    minutes = int(match["zm"] or 0)
    seconds = int(match["zs"] or 0)
    if hours > 15 or minutes > 59 or seconds > 59:
        return None
    offset = ((hours * 60 + minutes) * 60 + seconds) * 1_000_000
    return -offset if match["sign"] == "-" else offset


def _parse_days(match: re.Match[str]) -> int | None:
    """Return the days since 1970-01-01 in the proleptic Gregorian calendar, or None for an invalid date."""
    year = int(match["year"])
    month = int(match["month"])
    day = int(match["day"])
    if year == 0:
        return None
    if (match["era"] or "").strip(_WHITESPACE).upper() == "BC":
        year = 1 - year
    if year not in _YEARS or not (1 <= month <= 12 and 1 <= day <= 31):
        return None
    number = _days_from_civil(year, month, day)
    return number if _civil_from_days(number) == (year, month, day) else None


def _days_from_civil(year: int, month: int, day: int) -> int:
    """Count days with years that start in March, so that the leap day is the last day of the year."""
    year -= month <= 2
    era, day_of_era = divmod(year, 400)
    day_of_year = (153 * ((month + 9) % 12) + 2) // 5 + day - 1
    return era * 146_097 + day_of_era * 365 + day_of_era // 4 - day_of_era // 100 + day_of_year - 719_468


def _civil_from_days(number: int) -> tuple[int, int, int]:
    era, day_of_era = divmod(number + 719_468, 146_097)
    year_of_era = (day_of_era - day_of_era // 1460 + day_of_era // 36_524 - day_of_era // 146_096) // 365
    day_of_year = day_of_era - (365 * year_of_era + year_of_era // 4 - year_of_era // 100)
    shifted = (5 * day_of_year + 2) // 153
    month = shifted + 3 if shifted < 10 else shifted - 9
    return year_of_era + era * 400 + (month <= 2), month, day_of_year - (153 * shifted + 2) // 5 + 1


def _format_date(number: int) -> str:
    year, month, day = _civil_from_days(number)
    return f"{year:04}-{month:02}-{day:02}" if year > 0 else f"{1 - year:04}-{month:02}-{day:02} BC"


_NORMALIZERS: Final[Mapping[str, Callable[[str, str], str | None]]] = {
    "smallint": _normalize_integer,
    "integer": _normalize_integer,
    "bigint": _normalize_integer,
    "numeric": _normalize_numeric,
    "real": _normalize_float,
    "double precision": _normalize_float,
    "boolean": _normalize_boolean,
    "uuid": _normalize_uuid,
    "bpchar": _normalize_bpchar,
    "citext": _normalize_citext,
    "date": _normalize_date,
    "timestamp with time zone": _normalize_timestamptz,
    "timestamp without time zone": _normalize_timestamp,
    "text": lambda text, _: text,
    "character varying": lambda text, _: text,
    "name": lambda text, _: text,
}
