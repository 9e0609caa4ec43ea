"""Proof that a failover lost no acknowledged commit."""

from dataclasses import replace

import pytest

from holdfast.accounting.loss_proof import (
    assess_losses,
    find_salvage_gaps,
    find_skipped_epochs,
    is_proved_unacknowledged,
    list_omissions,
    remove_duplicates,
    was_synchronous,
)
from holdfast.core.model.client_response import ClientResponse
from holdfast.core.model.cluster_state import Member, Region
from holdfast.core.model.event import Event
from holdfast.core.model.findings import UNLOGGED_TABLES
from holdfast.core.model.lost_transactions import LostTransaction, LostTransactionReport, SalvageResult, TupleCounts
from holdfast.core.model.lsn import Lsn
from holdfast.ha.candidate_selection import ChoiceReason

QUORUM, ASYNC = "ANY 1 (n2_0000000a, n3_0000000b)", "ANY 0 (n2_0000000a)"
CLIENT_WRITE = LostTransaction(7, Lsn(110), "then", relations={"app.public.t": TupleCounts(inserted=1)})
HEARTBEAT = LostTransaction(8, Lsn(120), "then", relations={"postgres.holdfast.heartbeat": TupleCounts(updated=1)})


def opened(epoch: int, quorum: str | None) -> Event:
    return Event(epoch, "n2", "epoch.opened", epoch, None, {} if quorum is None else {"quorum": quorum})


def serving(epoch: int, leader: str) -> Event:
    return Event(epoch + 0.5, leader, "epoch.serving", epoch, None, {"leader": leader})


def report(
    *lost: LostTransaction, node: str = "n1", timeline: int = 1, epoch: int = 2, read_error: str = ""
) -> LostTransactionReport:
    return LostTransactionReport(
        Member(node, "0000000c"), epoch, timeline, Lsn(100), Lsn(200), "", lost, read_error=read_error
    )


def n1_event(kind: str, epoch: int = 2, reason: str = "") -> Event:
    return Event(3, "n1", kind, epoch, None, {"reason": reason})


SERVING = serving(1, "n1")
FAILOVER = [SERVING, opened(2, QUORUM), serving(2, "n2")]
REJOINED = n1_event("node.rejoined")
WEAKENED = n1_event("durability.weakened", 1, "fsync is off")
UNLOGGED = replace(WEAKENED, detail={"code": UNLOGGED_TABLES, "reason": "unlogged tables"})
SWITCHOVER = n1_event("candidate.chosen", 2, ChoiceReason.SWITCHOVER_TARGET.value)
FORCED = [SERVING, Event(2, "n2", "epoch.opened", 2, None, {"overruled_nodes": ["n1", "n3"]}), serving(2, "n2")]


@pytest.mark.parametrize(
    ("events", "reports", "unreachable", "epoch", "doubt"),
    [
        ([SERVING], [], [], 1, None),
        (FAILOVER, [], [], 2, "n1 has not rejoined"),
        ([*FAILOVER, REJOINED], [], [], 2, None),
        ([SERVING, opened(2, QUORUM), serving(2, "n1")], [], [], 2, None),
        (FAILOVER, [report(HEARTBEAT)], [], 2, None),
        (FAILOVER, [report(CLIENT_WRITE)], [], 2, "only to sessions that did not wait for the quorum"),
        (FAILOVER, [report(HEARTBEAT, read_error="broken")], [], 2, "not read to its end: broken"),
        ([*FAILOVER, n1_event("clone.started"), REJOINED], [], [], 2, "no list of its divergent WAL"),
        ([*FAILOVER, n1_event("rewind.started"), REJOINED], [], [], 2, "no list of its divergent WAL"),
        ([*FAILOVER, n1_event("wal.analysis_failed", reason="disk full"), REJOINED], [], [], 2, "be listed: disk full"),
        ([*FAILOVER, WEAKENED], [report(HEARTBEAT)], [], 2, "weakened in epoch 1: fsync is off"),
        ([*FAILOVER, WEAKENED, SWITCHOVER], [], [], 2, None),
        ([SERVING, opened(2, QUORUM), SWITCHOVER], [], [], 2, "n1 has not rejoined"),
        ([*FAILOVER, n1_event("candidate.chosen", 2, "another reason")], [], [], 2, "n1 has not rejoined"),
        (FORCED, [report()], [], 2, "epoch 2 was forced, and n3 has not rejoined"),
        (FORCED, [report(node="n3")], [], 2, "epoch 2 was forced, and n1 has not rejoined"),
        (FORCED, [report(node="n3"), report(timeline=2, epoch=3)], [], 2, "epoch 2 was forced, and n1"),
        ([*FORCED, REJOINED], [report(node="n3")], [], 2, None),
        (FORCED, [], [], 1, None),
        ([*FAILOVER, UNLOGGED, SWITCHOVER], [], [], 2, "unlogged tables"),
        ([*FAILOVER, n1_event("durability.weakened", 2)], [report(HEARTBEAT)], [], 2, None),
        ([SERVING, opened(2, QUORUM), opened(3, QUORUM)], [report(HEARTBEAT, epoch=3)], [], 3, None),
        ([SERVING, opened(2, ASYNC), serving(2, "n2")], [report(HEARTBEAT)], [], 2, None),
        (
            [SERVING, opened(2, ASYNC), serving(2, "n2")],
            [report(HEARTBEAT, CLIENT_WRITE)],
            [],
            2,
            "n1 may have acknowledged 1",
        ),
        ([SERVING, opened(2, ASYNC), serving(2, "n2")], [], [], 2, "commits were asynchronous before epoch 2"),
        (
            [SERVING, opened(2, ASYNC)],
            [report(HEARTBEAT, read_error="a record is broken")],
            [],
            2,
            "not read to its end",
        ),
        (
            [SERVING, opened(2, ASYNC)],
            [report(HEARTBEAT, node="n3")],
            [],
            2,
            "commits were asynchronous before epoch 2",
        ),
        ([SERVING, opened(2, QUORUM), opened(3, ASYNC)], [report(CLIENT_WRITE, epoch=3)], [], 3, "n1 may have"),
        ([SERVING, opened(2, None), serving(2, "n2")], [], [], 2, "or its quorum before epoch 2"),
        ([opened(3, QUORUM)], [], [], 3, "or its quorum before epoch 2"),
        ([SERVING, opened(2, QUORUM), opened(2, ASYNC)], [], [], 2, "or its quorum before epoch 2"),
        ([SERVING, opened(2, QUORUM)], [], ["n3"], 2, "n3 is unreachable"),
        ([], [], [], None, "has no cluster state"),
        (
            [SERVING, opened(2, ASYNC), serving(2, "n2"), opened(3, ASYNC)],
            [report(HEARTBEAT, epoch=3)],
            [],
            3,
            "commits were asynchronous before epoch 2",
        ),
    ],
)
def test_nothing_lost_is_reported_only_if_proven(
    events: list[Event], reports: list[LostTransactionReport], unreachable: list[str], epoch: int, doubt: str | None
) -> None:
    assessment = assess_losses(events, reports, unreachable, epoch)
    assert assessment.nothing_lost is (doubt is None), assessment
    assert bool(assessment.doubts) is (doubt is not None)
    if doubt is not None:
        assert doubt in " ".join(assessment.doubts)


def test_report_on_current_timeline_is_not_proven_synchronous() -> None:
    assert not was_synchronous(report(CLIENT_WRITE, timeline=2, epoch=2), [opened(2, QUORUM)])


def test_epoch_of_the_other_region_is_not_taken_for_an_unrecorded_failover() -> None:
    skipping = Event(3, "n2", "epoch.opened", 3, None, {"quorum": QUORUM, "skipped_epoch": "2"})
    events = [SERVING, skipping, serving(3, "n2"), n1_event("node.rejoined", 3)]
    assert assess_losses(events, [], [], 3).nothing_lost
    assert "fsync is off" in assess_losses([*events, WEAKENED], [], [], 3, only_epochs={3}).doubts[0]
    assert was_synchronous(report(CLIENT_WRITE, epoch=3), events)
    assert not was_synchronous(report(CLIENT_WRITE, epoch=2), events), "the other region has been promoted"


STANDBY_REGION = Region(1, 2, "dr", "id", ())
FENCED = Event(2, "n2", "region.fenced", 1, None, {"peer": "dr"})
DEMOTED = replace(FENCED, kind="region.demoted")


@pytest.mark.parametrize(
    ("events", "reports", "region", "doubts"),
    [
        ([], [], STANDBY_REGION, ["the other region has had the primary"]),
        ([SERVING], [], replace(STANDBY_REGION, is_fenced=True), ["the other region", "only during"]),
        ([SERVING, FENCED], [], STANDBY_REGION, ["the other region", "n1 has not rejoined"]),
        ([SERVING, FENCED, REJOINED], [], STANDBY_REGION, ["the other region"]),
        ([FENCED], [], STANDBY_REGION, ["the other region"]),
        ([SERVING, DEMOTED, FENCED], [], STANDBY_REGION, ["the other region"]),
        ([SERVING, DEMOTED, serving(3, "n3"), FENCED], [], STANDBY_REGION, ["the other region", "n3 has not rejoined"]),
        ([SERVING, serving(3, "n3"), FENCED], [report(node="n3", timeline=3)], STANDBY_REGION, ["the other region"]),
        ([SERVING, FENCED], [report(CLIENT_WRITE)], STANDBY_REGION, ["saw them succeed", "the other region"]),
        (
            [SERVING, FENCED, n1_event("clone.started")],
            [report(CLIENT_WRITE, node="n2"), report(CLIENT_WRITE, node="n3")],
            STANDBY_REGION,
            ["n2 may have acknowledged 1 transaction that is", "the other region", "n1 was rewound or cloned"],
        ),
        (
            [replace(FENCED, kind="region.promoted", epoch=2, detail={"peer": "home", "fencing": "forced"})],
            [],
            replace(STANDBY_REGION, index=0),
            ["the other region", "region home lists the acknowledged commits"],
        ),
    ],
)
def test_change_of_region_is_never_proved_to_have_lost_nothing(
    events: list[Event], reports: list[LostTransactionReport], region: Region, doubts: list[str]
) -> None:
    found = assess_losses(events, reports, [], 2 if reports else 1, region=region).doubts
    assert len(found) == len(doubts), found
    assert all(part in text and "quorum" not in text for part, text in zip(doubts, found, strict=True)), found
    assert found[-1] in find_salvage_gaps(events, reports, [], 2, region)


def test_failed_analysis_during_the_rejoin_of_a_region_is_reported() -> None:
    events = [SERVING, FENCED, replace(n1_event("wal.analysis_failed", reason="disk full"), source="n2"), REJOINED]
    failure = "the divergent WAL of n2 could not be listed: disk full"
    assert failure in assess_losses(events, [], [], 2, region=STANDBY_REGION).doubts
    assert failure in find_salvage_gaps(events[:-1], [], [], 2, STANDBY_REGION)
    assert failure not in find_salvage_gaps(events, [report(node="n2", timeline=3)], [], 3, STANDBY_REGION)


def test_salvaged_rows_are_incomplete_if_any_transaction_of_the_failover_may_be_missing() -> None:
    own = replace(report(CLIENT_WRITE), salvage=SalvageResult(is_complete=True))
    longer = report(CLIENT_WRITE, replace(CLIENT_WRITE, xid=9, lsn=Lsn(150)), node="n2")
    assert list_omissions([own], [own, report(CLIENT_WRITE, node="n2")], []) == []
    assert list_omissions([own], [own, replace(longer, divergence_lsn=Lsn(90))], []) == []
    truncated = replace(own, read_error="WAL is missing")
    unlisted, unread, unreachable = (
        *list_omissions([own], [own, longer], []),
        *list_omissions([truncated], [truncated], ["n3"]),
    )
    assert "1 more transaction" in unlisted
    assert "WAL is missing" in unread
    assert "n3" in unreachable


@pytest.mark.parametrize(
    ("listed", "gap"),
    [
        (report(HEARTBEAT), None),
        (report(CLIENT_WRITE), "rows of the WAL of n1"),
        (report(read_error="torn"), "torn"),
        (replace(report(CLIENT_WRITE), salvage=SalvageResult(True)), None),
        (replace(report(CLIENT_WRITE), salvage=SalvageResult(False, notes=("no image",))), "no image"),
        (replace(report(HEARTBEAT), salvage=SalvageResult(False, notes=("no image",))), None),
    ],
)
def test_salvage_has_a_gap_unless_all_rows_of_clients_were_read(listed: LostTransactionReport, gap: str | None) -> None:
    assert [str(gap) in text for text in find_salvage_gaps(FAILOVER, [listed], [], 2)] == ([True] if gap else [])


@pytest.mark.parametrize(
    ("listed", "is_proved"),
    [
        (report(HEARTBEAT, replace(CLIENT_WRITE, client_response=ClientResponse.ROLLED_BACK)), True),
        (report(replace(CLIENT_WRITE, client_response=ClientResponse.AWAITED_QUORUM)), False),
        (report(read_error="torn"), False),
        (replace(report(), duplicate_count=1), False),
    ],
)
def test_only_a_complete_report_proves_that_nothing_was_acknowledged(
    listed: LostTransactionReport, is_proved: bool
) -> None:
    assert is_proved_unacknowledged(listed) is is_proved


def test_assessment_of_one_failover_ignores_the_reports_of_others() -> None:
    events = [*FAILOVER, opened(3, QUORUM), serving(3, "n3")]
    reports = [report(CLIENT_WRITE), report(node="n2", timeline=2, epoch=3)]
    assert [assess_losses(events, reports, [], 3, only_epochs={n}).nothing_lost for n in (2, 3)] == [False, True]


def test_every_epoch_that_superseded_a_commit_must_have_required_a_quorum() -> None:
    assert not was_synchronous(report(CLIENT_WRITE, epoch=3), [opened(2, ASYNC), opened(3, QUORUM)])


def test_numbers_before_the_first_epoch_are_skipped() -> None:
    assert find_skipped_epochs([n1_event("cluster.created", 3)]) == {1, 2}
    assert assess_losses([n1_event("cluster.created", 1)], [], [], 1, only_epochs={1}).nothing_lost


def list_xids(*reports: LostTransactionReport) -> list[list[int]]:
    return [[t.xid for t in a.client_transactions] for a in remove_duplicates(reports)]


def test_transactions_reported_by_two_nodes_are_restored_once() -> None:
    """A standby had received more of the old primary's WAL than the promoted one."""
    other = LostTransaction(9, Lsn(150), "then", relations={"app.public.t": TupleCounts(inserted=1)})
    salvaged = SalvageResult(is_complete=True, rows=1)
    old = replace(report(CLIENT_WRITE, other), salvage=salvaged)
    standby = replace(report(CLIENT_WRITE, HEARTBEAT, node="n2"), salvage=salvaged)
    assert list_xids(standby, old) == [[], [7, 9]]
    assert [a.duplicate_count for a in remove_duplicates([standby, old])] == [1, 0]
    assert remove_duplicates(remove_duplicates([standby, old])) == remove_duplicates([standby, old])
    assert list_xids(old, replace(standby, transactions=(CLIENT_WRITE, other))) == [[7, 9], []]
    later = replace(CLIENT_WRITE, lsn=Lsn(190))  # reused XID
    assert list_xids(replace(standby, transactions=(later,)), old) == [[7], [7, 9]]
    assert list_xids(replace(standby, timeline=2), old) == [[7], [7, 9]]
    assert list_xids(standby, replace(old, salvage=SalvageResult(is_complete=False))) == [[7], [9]]
    assert list_xids(report(HEARTBEAT, node="n2"), old) == [[], [7, 9]]


def test_complete_report_supersedes_incomplete_one_in_either_order() -> None:
    old = replace(report(CLIENT_WRITE), salvage=SalvageResult(is_complete=True))
    standby = replace(report(CLIENT_WRITE, node="n0"), salvage=SalvageResult(is_complete=False, notes=("too old",)))
    assert list_xids(standby, old) == [[], [7]]
    assert list_xids(old, standby) == [[7], []]
    assert find_salvage_gaps(FAILOVER, [standby, old], [], 2) == []


def test_incomplete_report_with_most_complete_rows_is_preferred() -> None:
    worse = replace(report(CLIENT_WRITE), salvage=SalvageResult(False, rows=9, incomplete_rows=8))
    better = replace(report(CLIENT_WRITE, node="n2"), salvage=SalvageResult(False, rows=8, incomplete_rows=1))
    assert list_xids(report(CLIENT_WRITE, node="n3"), worse, better) == [[], [], [7]]


def test_report_with_salvaged_rows_is_preferred_even_if_none_is_complete() -> None:
    salvaged = replace(report(CLIENT_WRITE, node="n2"), salvage=SalvageResult(False))
    assert list_xids(report(CLIENT_WRITE), salvaged) == [[], [7]]


def test_prepared_transaction_without_a_commit_is_kept() -> None:
    assert list_xids(report(replace(CLIENT_WRITE, prepared_gid="p"))) == [[7]]


def test_commit_prepared_supersedes_prepare_on_standby() -> None:
    salvaged = SalvageResult(is_complete=True)
    old = replace(report(CLIENT_WRITE), salvage=salvaged)
    standby = replace(report(replace(CLIENT_WRITE, lsn=Lsn(105), prepared_gid="p"), node="n2"), salvage=salvaged)
    assert list_xids(standby, old) == [[], [7]]
    assert list_xids(old, standby) == [[7], []]


def test_report_with_commit_prepared_keeps_the_earlier_transactions_in_either_order() -> None:
    salvaged, last = SalvageResult(is_complete=True, rows=2), replace(CLIENT_WRITE, xid=8, lsn=Lsn(150))
    old = replace(report(CLIENT_WRITE, last), salvage=salvaged, end_lsn=Lsn(160))
    prepared = replace(last, lsn=Lsn(140), prepared_gid="p")
    standby = replace(report(CLIENT_WRITE, prepared, node="n2"), salvage=salvaged, end_lsn=Lsn(150))
    assert list_xids(standby, old) == [[], [7, 8]]
    assert list_xids(old, standby) == [[7, 8], []]


def test_reports_that_end_on_different_timelines_share_their_common_transactions() -> None:
    """n1 failed in epoch 2 with one unreplicated commit, whose XID and LSN n2 used again in epoch 4."""
    shared, last = replace(CLIENT_WRITE, timeline=2), replace(CLIENT_WRITE, xid=8, lsn=Lsn(150))
    n1, n2 = report(shared, last, timeline=2, epoch=3), report(shared, last, node="n2", timeline=4, epoch=3)
    assert list_xids(n1, n2) == [[7, 8], [8]]
    assert [(a.timeline, a.transactions) for a in n2.split_by_timeline()] == [(2, (shared,)), (4, (last,))]


@pytest.mark.parametrize(
    "beginning",
    [
        [n1_event("cluster.created", 22), serving(22, "n1")],
        [replace(serving(22, "n1"), detail={"leader": "n1", "is_adopted": True})],
    ],
    ids=["upgrade-or-restore", "adoption"],
)
def test_only_epochs_after_the_first_are_doubted(beginning: list[Event]) -> None:
    assert assess_losses([*beginning, replace(UNLOGGED, epoch=21)], [], [], 22).nothing_lost
    events = [*beginning, opened(23, QUORUM), serving(23, "n2"), n1_event("node.rejoined", 23)]
    assert find_salvage_gaps(events, [], [], 23) == []
    (missing,) = find_salvage_gaps(events, [], [], 24)
    assert "before epoch 24" in missing
    (earlier,) = find_salvage_gaps([*FAILOVER, *beginning][1:], [], [], 22)
    assert earlier.endswith("before epoch 2")


def test_epochs_without_records_are_one_doubt() -> None:
    (doubt,) = assess_losses([serving(22, "n1")], [], [], 22).doubts
    assert doubt.endswith("before epoch 2, nor for 20 more epoch numbers up to 22")
