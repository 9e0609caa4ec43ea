"""What a capture takes within its bounds, what it says of the rest, and when it is due."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from holdfast.forensics.capture.rules import (
    CONTIGUOUS_KINDS,
    ESSENTIAL_KINDS,
    KIND_PRIORITY,
    MIN_TAIL_BYTES,
    CaptureCandidate,
    CaptureItem,
    CaptureLimits,
    detect_primary_failure,
    fits_in_time,
    group_omissions,
    is_needed_by_cluster,
    plan_capture,
    select_expired,
)
from holdfast.model.capture import (
    CaptureFileKind,
    CaptureManifest,
    CaptureState,
    CaptureTrigger,
    OmissionReason,
    OmittedItem,
    file_from_json,
)
from holdfast.model.cluster_state import EpochPhase
from holdfast.model.errors import StoredStateError
from holdfast.model.node_report import HealthState, ReplicaReport
from holdfast.model.server_view import ServerStatus, ServerView
from tests.support.ha.builders import N1, N2, N3, make_health, make_state, observation, peer, primary

MEBIBYTE = 1024 * 1024
PLENTY = CaptureLimits(1 << 50, 1 << 50, 1 << 50)

kinds = st.sampled_from(list(CaptureFileKind))
sizes = st.integers(0, 64 * MEBIBYTE)
candidates = st.builds(
    CaptureCandidate,
    path=st.uuids().map(str),
    kind=kinds,
    size_bytes=sizes,
    rank=st.integers(0, 20),
    requested=st.sampled_from([True, True, True, False]),
    secret=st.sampled_from([False, False, False, True]),
)
many = st.lists(candidates, max_size=40, unique_by=lambda c: c.path)
bounds = st.builds(
    CaptureLimits,
    max_bytes=st.integers(0, 512 * MEBIBYTE),
    free_bytes=st.integers(0, 512 * MEBIBYTE),
    max_server_log_bytes=st.integers(0, 64 * MEBIBYTE),
    shares_blocks=st.booleans(),
)


@given(many, bounds)
def test_a_plan_keeps_its_bounds_and_forgets_nothing(found: list[CaptureCandidate], limits: CaptureLimits) -> None:
    made = plan_capture(found, limits)
    taken = sum(item.size_bytes for item in made.items)
    assert taken <= limits.max_bytes
    assert limits.shares_blocks or taken <= limits.free_bytes
    assert sum(i.size_bytes for i in made.items if i.kind is CaptureFileKind.SERVER_LOG) <= limits.max_server_log_bytes
    total = sum(c.size_bytes for c in found)
    assert taken + sum(one.size_bytes for one in made.omitted) == total
    parts = [one for one in made.omitted if one.detail]
    assert len(made.items) + sum(one.file_count for one in made.omitted) - len(parts) >= len(found) - len(parts)
    paths = {item.path for item in made.items}
    assert all(c.path not in paths for c in found if c.secret or not c.requested)


@given(many, bounds)
def test_what_is_worth_more_comes_first_and_log_has_no_gap(
    found: list[CaptureCandidate], limits: CaptureLimits
) -> None:
    made = plan_capture(found, limits)
    order = [KIND_PRIORITY.index(item.kind) for item in made.items]
    assert order == sorted(order)
    taken = {item.path for item in made.items}
    for kind in CONTIGUOUS_KINDS:
        wanted = sorted(
            (c for c in found if c.kind is kind and c.requested and not c.secret), key=lambda c: (c.rank, c.path)
        )
        flags = [c.path in taken for c in wanted]
        assert flags == sorted(flags, reverse=True), "a segment was taken behind one that was not"


@given(many)
def test_with_room_for_everything_only_what_is_unwanted_is_left_out(found: list[CaptureCandidate]) -> None:
    made = plan_capture(found, PLENTY)
    assert {item.path for item in made.items} == {c.path for c in found if c.requested and not c.secret}
    assert all(not one.reason.is_unintended for one in made.omitted)


@given(many, bounds)
def test_of_a_node_that_clients_wait_for_the_small_files_are_taken(
    found: list[CaptureCandidate], limits: CaptureLimits
) -> None:
    made = plan_capture(found, limits, essentials_only=True)
    assert {item.kind for item in made.items} <= ESSENTIAL_KINDS


def test_of_a_long_server_log_the_end_is_taken() -> None:
    log = CaptureCandidate("server-log/a.log", CaptureFileKind.SERVER_LOG, 10 * MEBIBYTE)
    made = plan_capture([log], replace(PLENTY, max_server_log_bytes=3 * MEBIBYTE))
    assert made.items == (CaptureItem(log.path, log.kind, 3 * MEBIBYTE, offset=7 * MEBIBYTE),)
    (left,) = made.omitted
    assert (left.size_bytes, left.reason, left.detail) == (
        7 * MEBIBYTE,
        OmissionReason.NOT_REQUESTED,
        "beginning of file",
    )
    none = plan_capture([log], replace(PLENTY, max_server_log_bytes=MIN_TAIL_BYTES - 1))
    assert none.items == ()


def test_what_lacks_names_the_bound_that_it_met() -> None:
    log = CaptureCandidate("data/pg_wal/1", CaptureFileKind.DIVERGENT_WAL, 16 * MEBIBYTE)
    assert plan_capture([log], replace(PLENTY, max_bytes=MEBIBYTE)).omitted[0].reason is OmissionReason.SIZE_LIMIT
    assert plan_capture([log], replace(PLENTY, free_bytes=MEBIBYTE)).omitted[0].reason is OmissionReason.NO_SPACE
    assert "capture.max_bytes" in OmissionReason.SIZE_LIMIT.description
    assert "capture.directory" in OmissionReason.NO_SPACE.description
    assert "capture_timeout_s" in OmissionReason.TIMEOUT.description


@given(
    st.lists(
        st.builds(OmittedItem, st.text(), kinds, st.sampled_from(list(OmissionReason)), st.just(1), sizes), max_size=60
    )
)
def test_gathering_keeps_the_sums(left_out: list[OmittedItem]) -> None:
    short = group_omissions(left_out)
    assert sum(one.file_count for one in short) == len(left_out)
    assert sum(one.size_bytes for one in short) == sum(one.size_bytes for one in left_out)
    assert {(one.kind, one.reason) for one in short} == {(one.kind, one.reason) for one in left_out}


def test_a_file_is_begun_only_if_it_will_be_done_in_time() -> None:
    big = CaptureItem("a", CaptureFileKind.DATA, 100 * MEBIBYTE)
    assert fits_in_time(big, 0.0, 0, 1.0)
    assert fits_in_time(big, 1.0, 50 * MEBIBYTE, 3.0)
    assert not fits_in_time(big, 1.0, 50 * MEBIBYTE, 2.9)
    assert fits_in_time(big, 1.0, MEBIBYTE, 3.0), "who has taken small files only knows nothing of the speed"
    assert not fits_in_time(replace(big, size_bytes=1), 3.0, MEBIBYTE, 3.0)


@given(st.lists(st.tuples(st.integers(0, 9), st.booleans()), max_size=20), st.integers(1, 10), st.integers(0, 30))
def test_the_newest_captures_are_kept(found: list[tuple[int, bool]], keep: int, retention_bytes: int) -> None:
    kept = [(str(i), size, ended) for i, (size, ended) in enumerate(found)]
    gone = set(select_expired(kept, keep, retention_bytes))
    left = [one for one in kept if one[0] not in gone]
    assert len(left) <= keep
    if kept:
        assert kept[-1] in left
    if all(ended for _, ended in found):
        assert len(left) <= 1 or sum(size for _, size, _ in left) <= retention_bytes
        assert gone == {name for name, _, _ in kept[: len(gone)]}


def test_a_primary_in_trouble_is_noted_once_for_each_change() -> None:
    well = observation(N1, server=primary(1, 100))
    slow = replace(well, health_status=make_health(HealthState.OVERLOADED))
    assert detect_primary_failure(well, None) is None
    assert detect_primary_failure(slow, well) == "the primary is considered overloaded: as the test says"
    assert detect_primary_failure(slow, slow) is None
    hung = replace(well, health_status=make_health(HealthState.HUNG))
    assert detect_primary_failure(hung, slow) is not None
    assert detect_primary_failure(replace(well, server=ServerView(ServerStatus.STOPPED)), well) == "the primary exited"
    silent = replace(well, server=ServerView(ServerStatus.UNRESPONSIVE))
    assert detect_primary_failure(silent, well) == "the primary is unresponsive"
    assert detect_primary_failure(silent, silent) is None
    opened = replace(well, cluster_state=make_state(2, EpochPhase.ELECTING))
    assert detect_primary_failure(opened, well) == "epoch 2 was opened to replace this primary"
    assert detect_primary_failure(opened, opened) is None


def test_others_troubles_and_a_planned_stop_are_not_noted() -> None:
    well = observation(N1, server=primary(1, 100))
    about_another = replace(well, health_status=make_health(HealthState.DEAD, about=N2))
    assert detect_primary_failure(about_another, well) is None
    handing_over = replace(
        well, cluster_state=make_state().with_switchover_target("n2"), server=ServerView(ServerStatus.STOPPED)
    )
    assert detect_primary_failure(handing_over, well) is None
    stopped_standby = observation(N2, server=ServerView(ServerStatus.STOPPED))
    assert detect_primary_failure(stopped_standby, observation(N2)) is None


@pytest.mark.parametrize(("streaming", "awaited"), [((N3,), False), ((), True)])
def test_a_member_is_awaited_while_too_few_others_stream(streaming: tuple[object, ...], awaited: bool) -> None:
    replicas = tuple(ReplicaReport(member, "streaming", None) for member in (N3,) if member in streaming)
    leader = peer(N1, status=ServerStatus.PRIMARY, replicas=replicas)
    o = observation(N2, server=ServerView(ServerStatus.STOPPED), peers={"n1": leader})
    assert is_needed_by_cluster(o) is awaited


def test_a_node_is_awaited_while_nobody_serves_and_not_for_its_name_alone() -> None:
    assert is_needed_by_cluster(observation(N2, cluster_state=make_state(2, EpochPhase.ELECTING)))
    assert is_needed_by_cluster(observation(N2, cluster_state=make_state(2, EpochPhase.PROMOTING, N3)))
    stranger = replace(N2, incarnation="0000000f")
    leader = peer(N1, status=ServerStatus.PRIMARY, replicas=())
    assert not is_needed_by_cluster(observation(stranger, peers={"n1": leader}))


def test_a_manifest_is_read_back_and_a_torn_line_is_none() -> None:
    made = CaptureManifest(
        node="n1", incarnation="00000001", epoch=2, control_file_digest="abc", trigger=CaptureTrigger.REWIND, state=CaptureState.PARTIAL,
        started_at_ms=1, directory="/somewhere", omitted=(OmittedItem("data/base", CaptureFileKind.DATA, OmissionReason.NOT_REQUESTED),),
    )  # fmt: skip
    assert CaptureManifest.from_json(made.to_json()) == made
    assert made.missing_items == ()
    assert file_from_json(b'{"path": "data/PG_VER') is None
    with pytest.raises(StoredStateError, match="capture manifest"):
        CaptureManifest.from_json(b"{}")
