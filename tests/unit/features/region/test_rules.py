"""The next step that ``holdfast region status`` names."""

from dataclasses import replace
from typing import Any

import pytest

from holdfast.core.model.archive import ArchiveFallbackReport, FallbackState
from holdfast.core.model.cluster_state import EpochPhase, Region
from holdfast.core.model.event import Event
from holdfast.core.model.server_view import ServerStatus
from holdfast.features.region.rules import describe_regions, find_unlisted_clones, format_regions
from holdfast.features.region.types import RegionView
from holdfast.ha.region_requests import find_archive_blocker
from tests.support.ha.builders import N1, N2, N3, make_state, report


def make_view(name: str, term: int, *, is_fenced: bool = False, down: str = "") -> RegionView:
    """Return ``main``, which owns the odd terms, or ``dr``. ``down`` lists the nodes that do not respond."""
    region = Region(int(name == "main"), term, "dr" if name == "main" else "main", "id", (), is_fenced=is_fenced)
    phase = EpochPhase.SERVING if region.is_primary else EpochPhase.STANDBY
    state = replace(make_state(), cluster=name, phase=phase, region=region)
    reports = [report(N1, status=ServerStatus.PRIMARY) if region.is_primary else report(N1), report(N2), report(N3)]
    return RegionView(state, {r.node: r for r in reports if r.node not in down}, {})


@pytest.mark.parametrize(
    ("own", "other", "expected"),
    [
        (make_view("main", 1), make_view("dr", 1), "Both regions are healthy"),
        (make_view("dr", 1), make_view("main", 1), "Both regions are healthy"),
        (make_view("dr", 1), None, "run `holdfast region promote`"),
        (make_view("main", 1), None, "`holdfast region remove`"),
        (make_view("dr", 1), make_view("main", 1, down="n1"), "`holdfast region promote` on dr"),
        (make_view("dr", 4), make_view("main", 1), "main has been replaced, but is not fenced yet"),
        (make_view("dr", 4), make_view("main", 4, is_fenced=True), "main is fenced"),
        (make_view("main", 2, is_fenced=True), make_view("dr", 1), "`holdfast region promote` on dr"),
        (make_view("main", 2), make_view("dr", 1), "`holdfast region promote` on dr"),
        (make_view("dr", 1), make_view("main", 2), "`holdfast region promote` on dr"),
        (make_view("main", 1), make_view("dr", 1, down="n1"), "dr does not stream"),
        (make_view("main", 1), make_view("dr", 1, down="n3"), "A node of dr does not stream"),
    ],
)
def test_status_ends_with_the_next_step(own: RegionView, other: RegionView | None, expected: str) -> None:
    assert own.state.region is not None
    document = describe_regions(own, own.state.region, other)
    assert expected in format_regions(document).splitlines()[-1]
    assert document["healthy"] == expected.startswith("Both")
    assert [entry["name"] for entry in document["regions"]] == [own.name, own.state.region.peer]


def test_failed_rewind_is_reported_unless_the_node_has_a_list() -> None:
    events = [Event(0, node, "rewind.failed", 3, detail={"reason": "refused"}) for node in ("n1", "n2")]
    (warning,) = find_unlisted_clones([*events, Event(0, "n3", "rewind.done", 3)], {"n2"})
    assert warning.startswith("n1 was cloned without listing")
    assert "refused" in warning


EXHAUSTED = ArchiveFallbackReport(FallbackState.EXHAUSTED, check_age_ms=500)
ABSENT = replace(EXHAUSTED, state=FallbackState.UNAVAILABLE, error="no backups")


@pytest.mark.parametrize(
    ("fallback", "changes", "expected"),
    [
        (EXHAUSTED, {}, None),
        (ABSENT, {}, "no backups"),
        (None, {}, "the relay n1 has not checked the archive"),
        (replace(EXHAUSTED, check_age_ms=1500), {}, "n1 has not reached the end of the archive"),
        (replace(EXHAUSTED, check_age_ms=None), {}, "n1 has not reached the end of the archive"),
        (replace(EXHAUSTED, state=FallbackState.CATCHING_UP), {}, "n1 has not reached the end of the archive"),
        (replace(ABSENT, error="timed out"), {}, "timed out"),
        (EXHAUSTED, {"streaming": True}, "n1 still streams from the other region"),
        (EXHAUSTED, {"replay_lsn": 2**40}, "n2 has not received all WAL from n1"),
        (None, {"status": ServerStatus.UNRESPONSIVE}, "the relay n1 is not running"),
    ],
)
def test_promotion_needs_a_check_of_the_archive_that_began_after_the_fencing(
    fallback: ArchiveFallbackReport | None, changes: dict[str, Any], expected: str | None
) -> None:
    view = make_view("dr", 1)
    relay = replace(view.reports["n1"], streaming=False, goal_state="relay", archive_fallback=fallback)
    view = replace(view, reports={**view.reports, "n1": replace(relay, **changes)})
    assert find_archive_blocker(view.state, view.reports, 1000) == expected


def test_silent_relay_blocks_a_promotion_unless_the_region_is_fenced() -> None:
    assert find_archive_blocker(make_view("dr", 1).state, {}, 1000) is not None
    assert find_archive_blocker(make_view("dr", 1, is_fenced=True).state, {}, 1000) is None
