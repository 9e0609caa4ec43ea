"""Formatting of numbers for messages."""


def format_duration(ms: float) -> str:
    """Return text such as ``<0.1 ms``, ``420 ms``, ``1.24 s`` or ``2 min 5 s``."""
    if 0 < ms < 0.05:
        return "<0.1 ms"
    if 0 < ms < 9.95:
        return f"{ms:.1f} ms"
    if ms < 999.5:
        return f"{ms:.0f} ms"
    if ms < 59_995:
        return f"{ms / 1000:.2f} s"
    seconds = round(ms / 1000)
    return f"{seconds // 60} min {seconds % 60} s"


def format_period(seconds: float) -> str:
    """Return text such as ``45 s``, ``12 min``, ``30 h`` or ``9 days``, rounded down."""
    unit_s, unit = next((u for u in ((86_400, "days"), (3600, "h"), (60, "min")) if seconds >= 2 * u[0]), (1, "s"))
    return f"{seconds // unit_s:.0f} {unit}"


def format_utc(unix_ms: int) -> str:
    """Return text such as ``2026-03-01 12:00:00.000+00:00``, for the pure modules, which may not import datetime."""
    days, ms = divmod(unix_ms, 86_400_000)
    year = 1970
    month = 1
    while days >= (length := _count_days(year, month)):
        days = days - length
        year = year + month // 12
        month = month % 12 + 1
    return (
        f"{year}-{month:02}-{days + 1:02} {ms // 3_600_000:02}:{ms // 60_000 % 60:02}:{ms % 60_000 / 1000:06.3f}+00:00"
    )


def _count_days(year: int, month: int) -> int:
    is_leap = year % 4 == 0 and (year % 100 != 0 or year % 400 == 0)
    return 28 + is_leap if month == 2 else 30 if month in (4, 6, 9, 11) else 31


def format_count(count: int) -> str:
    return f"{count:,}"


def pluralize(count: int, noun: str) -> str:
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"


def format_bytes(size_bytes: int) -> str:
    """Return text such as ``512 B`` or ``1.5 GiB``."""
    exponent = min(4, max(0, size_bytes.bit_length() - 1) // 10)
    return f"{size_bytes / 1024**exponent:.1f} {'KMGT'[exponent - 1]}iB" if exponent else f"{size_bytes} B"


def fold_statement(text: str, length_max: int = 100) -> str:
    """Shorten a long statement in the middle, which keeps its command and usually its tables and conditions."""
    head = length_max // 2
    return text if len(text) <= length_max else f"{text[:head]} … {text[head + 3 - length_max :]}"
