"""The generated tables of drills and of measurements."""

from tools import drills
from tools.measure import execution, pages, record


def test_tables_are_current() -> None:
    for path, expected in drills.render_pages().items():
        assert path.read_text() == expected, "run python -m tools.drills"


def test_measurements_match_the_recorded_runs() -> None:
    for path, expected in pages.render_pages(execution.list_items(), record.read_runs(record.RESULTS)).items():
        assert path.read_text() == expected, "run python -m tools.measure --pages"
