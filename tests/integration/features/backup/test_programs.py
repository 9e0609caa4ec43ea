"""The releases of pgBackRest that are accepted and recommended."""

from pathlib import Path

import pytest

from holdfast.features.backup.engines import programs
from tests.support.installations import oldest_and_newest


@pytest.mark.live
def test_pgbackrest_can_back_up_the_tested_postgresql() -> None:
    assert programs.find_pgbackrest_problem(oldest_and_newest()[-1].major) is None


@pytest.mark.parametrize(
    ("release", "major", "is_usable", "recommended"),
    [
        ("2.55.1", 15, True, None),
        ("2.53", 17, False, "2.55"),
        ("2.55.1", 17, True, None),
        ("2.54.2", 18, False, "2.57"),
        ("2.55.1", 18, True, "2.57"),
        ("2.57.0", 18, True, None),
    ],
)
def test_release_that_predates_the_server_gets_a_recommendation(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, release: str, major: int, is_usable: bool, recommended: str | None
) -> None:
    program = tmp_path / "pgbackrest/bin/pgbackrest"
    program.parent.mkdir(parents=True)
    program.write_text(f"#!/bin/sh\necho pgBackRest {release}\n")
    program.chmod(0o755)
    monkeypatch.setattr(programs, "FETCHED_DIR", tmp_path)
    problem = programs.find_pgbackrest_problem(major)
    assert (problem is None) == is_usable
    assert programs.find_pgbackrest_problem(major, has_second=True) == problem
    message = problem or programs.find_pgbackrest_advice(major)
    if recommended is None:
        assert message is None
    else:
        assert f"release {recommended} or newer" in str(message)


def test_second_repository_needs_concurrent_backups(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(programs, "find_program", lambda *_: "pgbackrest")
    monkeypatch.setattr(programs, "_read_version", lambda *_: (2, 52, 1))
    assert programs.find_pgbackrest_problem(15) is None
    assert "too old for a second repository" in str(programs.find_pgbackrest_problem(15, has_second=True))
