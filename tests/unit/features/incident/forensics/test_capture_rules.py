"""Planning, triggers and retention of captures."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from holdfast.core.model.capture import CaptureTrigger
from holdfast.core.model.cluster_state import EpochPhase, Region
from holdfast.core.model.errors import StoredStateError
from holdfast.core.model.node_report import HealthState, ReplicaReport
from holdfast.core.model.server_view import ServerStatus, ServerView
from holdfast.features.incident.capture.rules import (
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
from holdfast.features.incident.manifest import (
    CaptureFileKind,
    CaptureManifest,
    CaptureState,
    OmissionReason,
    OmittedItem,
    file_from_json,
)
from tests.support.ha.builders import N1, N2, N3, make_health, make_state, observation, peer, primary

MEBIBYTE = 1024 * 1024
UNLIMITED = CaptureLimits(1 << 50, 1 << 50, 1 << 50)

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
candidate_lists = st.lists(candidates, max_size=40, unique_by=lambda c: c.path)
capture_limits = st.builds(
    CaptureLimits,
    max_bytes=st.integers(0, 512 * MEBIBYTE),
    free_bytes=st.integers(0, 512 * MEBIBYTE),
    max_server_log_bytes=st.integers(0, 64 * MEBIBYTE),
    shares_blocks=st.booleans(),
)


@given(candidate_lists, capture_limits)
def test_plan_respects_limits_and_accounts_for_every_file(files: list[CaptureCandidate], limits: CaptureLimits) -> None:
    result = plan_capture(files, limits)
    taken = sum(item.size_bytes for item in result.items)
    assert taken <= limits.max_bytes
    assert limits.shares_blocks or taken <= limits.free_bytes
    assert (
        sum(i.size_bytes for i in result.items if i.kind is CaptureFileKind.SERVER_LOG) <= limits.max_server_log_bytes
    )
    total = sum(c.size_bytes for c in files)
    assert taken + sum(entry.size_bytes for entry in result.omitted) == total
    parts = [entry for entry in result.omitted if entry.detail]
    assert len(result.items) + sum(entry.file_count for entry in result.omitted) - len(parts) >= len(files) - len(parts)
    paths = {item.path for item in result.items}
    assert all(c.path not in paths for c in files if c.secret or not c.requested)


@given(candidate_lists, capture_limits)
def test_plan_is_in_priority_order_without_wal_gaps(files: list[CaptureCandidate], limits: CaptureLimits) -> None:
    result = plan_capture(files, limits)
    order = [KIND_PRIORITY.index(item.kind) for item in result.items]
    assert order == sorted(order)
    taken = {item.path for item in result.items}
    for kind in CONTIGUOUS_KINDS:
        wanted = sorted(
            (c for c in files if c.kind is kind and c.requested and not c.secret), key=lambda c: (c.rank, c.path)
        )
        flags = [c.path in taken for c in wanted]
        assert flags == sorted(flags, reverse=True), "the captured segments have a gap"


@given(candidate_lists)
def test_unlimited_plan_omits_only_secret_and_unrequested_files(files: list[CaptureCandidate]) -> None:
    result = plan_capture(files, UNLIMITED)
    assert {item.path for item in result.items} == {c.path for c in files if c.requested and not c.secret}
    assert all(not entry.reason.is_unintended for entry in result.omitted)


@given(candidate_lists, capture_limits)
def test_essentials_only_plan_has_only_essential_files(files: list[CaptureCandidate], limits: CaptureLimits) -> None:
    result = plan_capture(files, limits, essentials_only=True)
    assert {item.kind for item in result.items} <= ESSENTIAL_KINDS


def test_long_server_log_is_captured_from_its_tail() -> None:
    log = CaptureCandidate("server-log/a.log", CaptureFileKind.SERVER_LOG, 10 * MEBIBYTE)
    result = plan_capture([log], replace(UNLIMITED, max_server_log_bytes=3 * MEBIBYTE))
    assert result.items == (CaptureItem(log.path, log.kind, 3 * MEBIBYTE, offset=7 * MEBIBYTE),)
    (left,) = result.omitted
    assert (left.size_bytes, left.reason, left.detail) == (
        7 * MEBIBYTE,
        OmissionReason.NOT_REQUESTED,
        "beginning of file",
    )
    none = plan_capture([log], replace(UNLIMITED, max_server_log_bytes=MIN_TAIL_BYTES - 1))
    assert none.items == ()


def test_omission_reason_names_exceeded_limit() -> None:
    log = CaptureCandidate("data/pg_wal/1", CaptureFileKind.DIVERGENT_WAL, 16 * MEBIBYTE)
    assert plan_capture([log], replace(UNLIMITED, max_bytes=MEBIBYTE)).omitted[0].reason is OmissionReason.SIZE_LIMIT
    assert plan_capture([log], replace(UNLIMITED, free_bytes=MEBIBYTE)).omitted[0].reason is OmissionReason.NO_SPACE
    server_log = CaptureCandidate("server-log/a.log", CaptureFileKind.SERVER_LOG, MEBIBYTE)
    assert plan_capture([server_log], UNLIMITED, essentials_only=True).omitted[0].reason is OmissionReason.NODE_NEEDED
    assert "capture.max_bytes" in OmissionReason.SIZE_LIMIT.description
    assert "capture.directory" in OmissionReason.NO_SPACE.description
    assert "capture_timeout_s" in OmissionReason.TIMEOUT.description


@given(
    st.lists(
        st.builds(OmittedItem, st.text(), kinds, st.sampled_from(list(OmissionReason)), st.just(1), sizes), max_size=60
    )
)
def test_grouping_omissions_preserves_totals(omitted: list[OmittedItem]) -> None:
    grouped = group_omissions(omitted)
    assert sum(entry.file_count for entry in grouped) == len(omitted)
    assert sum(entry.size_bytes for entry in grouped) == sum(entry.size_bytes for entry in omitted)
    assert {(entry.kind, entry.reason) for entry in grouped} == {(entry.kind, entry.reason) for entry in omitted}


def test_file_is_copied_only_if_it_fits_in_remaining_time() -> None:
    big = CaptureItem("a", CaptureFileKind.DATA, 100 * MEBIBYTE)
    assert fits_in_time(big, 0.0, 0, 1.0)
    assert fits_in_time(big, 1.0, 50 * MEBIBYTE, 3.0)
    assert not fits_in_time(big, 1.0, 50 * MEBIBYTE, 2.9)
    assert fits_in_time(big, 1.0, MEBIBYTE, 3.0), "too little was copied to estimate the speed"
    assert not fits_in_time(replace(big, size_bytes=1), 3.0, MEBIBYTE, 3.0)


@given(st.lists(st.tuples(st.integers(0, 9), st.booleans()), max_size=20), st.integers(1, 10), st.integers(0, 30))
def test_retention_keeps_newest_captures(files: list[tuple[int, bool]], keep: int, retention_bytes: int) -> None:
    kept = [(str(i), size, ended) for i, (size, ended) in enumerate(files)]
    expired = set(select_expired(kept, keep, retention_bytes))
    left = [entry for entry in kept if entry[0] not in expired]
    assert len(left) <= keep
    if kept:
        assert kept[-1] in left
    if all(ended for _, ended in files):
        assert len(left) <= 1 or sum(size for _, size, _ in left) <= retention_bytes
        assert expired == {name for name, _, _ in kept[: len(expired)]}


def test_primary_failure_is_detected_once_per_change() -> None:
    healthy = observation(N1, server=primary(1, 100))
    slow = replace(healthy, health_status=make_health(HealthState.OVERLOADED))
    assert detect_primary_failure(healthy, None) is None
    assert detect_primary_failure(slow, healthy) == (
        "overloaded",
        "the primary is considered overloaded: test evidence",
    )
    assert detect_primary_failure(slow, slow) is None
    hung = replace(healthy, health_status=make_health(HealthState.HUNG))
    assert detect_primary_failure(hung, slow) is not None
    assert detect_primary_failure(replace(healthy, server=ServerView(ServerStatus.STOPPED)), healthy) == (
        "exited",
        "the primary exited",
    )
    unresponsive = replace(healthy, server=ServerView(ServerStatus.UNRESPONSIVE))
    assert detect_primary_failure(unresponsive, healthy) == ("unresponsive", "the primary is unresponsive")
    assert detect_primary_failure(unresponsive, unresponsive) is None
    opened = replace(healthy, cluster_state=make_state(2, EpochPhase.ELECTING))
    assert detect_primary_failure(opened, healthy) == ("epoch 2", "epoch 2 was opened to replace this primary")
    assert detect_primary_failure(opened, opened) is None


def test_switchover_and_failures_of_other_nodes_are_ignored() -> None:
    healthy = observation(N1, server=primary(1, 100))
    about_another = replace(healthy, health_status=make_health(HealthState.DEAD, about=N2))
    assert detect_primary_failure(about_another, healthy) is None
    switching_over = replace(
        healthy, cluster_state=make_state().with_switchover_target("n2"), server=ServerView(ServerStatus.STOPPED)
    )
    assert detect_primary_failure(switching_over, healthy) is None
    stopped_standby = observation(N2, server=ServerView(ServerStatus.STOPPED))
    assert detect_primary_failure(stopped_standby, observation(N2)) is None


@pytest.mark.parametrize(("streaming", "is_needed"), [((N3,), False), ((), True)])
def test_member_is_needed_while_too_few_other_standbys_stream(streaming: tuple[object, ...], is_needed: bool) -> None:
    replicas = tuple(ReplicaReport(member, "streaming", None) for member in (N3,) if member in streaming)
    leader = peer(N1, status=ServerStatus.PRIMARY, replicas=replicas)
    o = observation(N2, server=ServerView(ServerStatus.STOPPED), peers={"n1": leader})
    assert is_needed_by_cluster(o) is is_needed


def test_member_of_a_rejoining_region_is_not_needed() -> None:
    region = Region(1, 4, "dr", "dr-id", (), may_rewind=True)
    assert not is_needed_by_cluster(observation(N2, cluster_state=make_state().demote_region(region)))


def test_member_is_needed_during_failover_but_other_incarnation_is_not() -> None:
    assert is_needed_by_cluster(observation(N2, cluster_state=make_state(2, EpochPhase.ELECTING)))
    assert is_needed_by_cluster(observation(N2, cluster_state=make_state(2, EpochPhase.PROMOTING, N3)))
    other_incarnation = replace(N2, incarnation="0000000f")
    leader = peer(N1, status=ServerStatus.PRIMARY, replicas=())
    assert not is_needed_by_cluster(observation(other_incarnation, peers={"n1": leader}))


def test_manifest_round_trips_and_incomplete_json_is_rejected() -> None:
    result = CaptureManifest(
        node="n1",
        incarnation="00000001",
        epoch=2,
        control_file_digest="abc",
        trigger=CaptureTrigger.REWIND,
        state=CaptureState.PARTIAL,
        started_at_ms=1,
        directory="/somewhere",
        omitted=(OmittedItem("data/base", CaptureFileKind.DATA, OmissionReason.NOT_REQUESTED),),
    )
    assert CaptureManifest.from_json(result.to_json()) == result
    assert result.missing_items == ()
    assert file_from_json(b'{"path": "data/PG_VER') is None
    with pytest.raises(StoredStateError, match="capture manifest"):
        CaptureManifest.from_json(b"{}")
