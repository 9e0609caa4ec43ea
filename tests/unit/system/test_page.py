"""The parts that the HTML reports share."""

from pathlib import Path

import pytest

from holdfast.core.model.errors import HostEnvironmentError
from holdfast.system.html import page


def test_time_is_shown_in_utc() -> None:
    at = page.to_datetime(1_714_694_645_900)
    assert (page.format_date(at), page.format_time(at)) == ("3 May 2024", "00:04:05")


def test_report_is_written_below_new_directories_or_its_failure_is_reported(tmp_path: Path) -> None:
    for text in ("first", "second"):
        page.write_report_file(tmp_path / "a/b/report", text)
        assert (tmp_path / "a/b/report").read_text() == text
    with pytest.raises(HostEnvironmentError, match="report/inner"):
        page.write_report_file(tmp_path / "a/b/report/inner", "")


def test_template_escapes_values_also_within_code_spans() -> None:
    template = page.compile_template("{{ text }} {{ text | code }}")
    assert template.render(text="`<a>`") == "`&lt;a&gt;` <code>&lt;a&gt;</code>"
