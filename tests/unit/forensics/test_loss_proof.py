"""Nothing is said to be lost only where that is proved."""

from __future__ import annotations

from dataclasses import replace

import pytest

from holdfast.forensics.lost.loss_proof import (
    assess_losses,
    find_duplicate_reports,
    get_quorums_by_epoch,
    was_synchronous,
)
from holdfast.ha.candidate_selection import ChoiceReason
from holdfast.model.cluster_state import Member
from holdfast.model.event import Event
from holdfast.model.findings import UNLOGGED_TABLES
from holdfast.model.lost_transactions import LostTransaction, LostTransactionReport, SalvageResult, TupleCounts
from holdfast.model.lsn import Lsn

QUORUM, LOCAL = "ANY 1 (n2_0000000a, n3_0000000b)", "ANY 0 (n2_0000000a)"
CLIENTS = LostTransaction(7, Lsn(110), "then", relations={"app.public.t": TupleCounts(inserted=1)})
OWN = LostTransaction(8, Lsn(120), "then", relations={"postgres.holdfast.heartbeat": TupleCounts(updated=1)})


def opened(epoch: int, quorum: str | None) -> Event:
    return Event(epoch, "n2", "epoch.opened", epoch, None, {} if quorum is None else {"quorum": quorum})


def serving(epoch: int, leader: str) -> Event:
    return Event(epoch + 0.5, leader, "epoch.serving", epoch, None, {"leader": leader})


def account(
    *lost: LostTransaction, node: str = "n1", timeline: int = 1, epoch: int = 2, unread: str = ""
) -> LostTransactionReport:
    return LostTransactionReport(
        Member(node, "0000000c"), epoch, timeline, Lsn(100), Lsn(200), "", lost, read_error=unread
    )


def of_n1(kind: str, epoch: int = 2, reason: str = "") -> Event:
    return Event(3, "n1", kind, epoch, None, {"reason": reason})


BEGAN = serving(1, "n1")
FAILOVER = [BEGAN, opened(2, QUORUM), serving(2, "n2")]
BACK = of_n1("node.rejoined")
WEAKENED = of_n1("durability.weakened", 1, "fsync is off")
UNLOGGED = replace(WEAKENED, detail={"code": UNLOGGED_TABLES, "reason": "unlogged tables"})


@pytest.mark.parametrize(
    ("events", "accounts", "silent", "epoch", "doubt"),
    [
        ([BEGAN], [], [], 1, None),
        (FAILOVER, [], [], 2, "n1 has not rejoined"),
        ([*FAILOVER, BACK], [], [], 2, None),
        ([BEGAN, opened(2, QUORUM), serving(2, "n1")], [], [], 2, None),
        (FAILOVER, [account(OWN)], [], 2, None),
        (FAILOVER, [account(CLIENTS)], [], 2, "only to sessions that did not wait for the quorum"),
        (FAILOVER, [account(OWN, unread="broken")], [], 2, "not read to its end: broken"),
        ([*FAILOVER, of_n1("clone.started"), BACK], [], [], 2, "no list of its divergent WAL"),
        ([*FAILOVER, of_n1("rewind.started"), BACK], [], [], 2, "no list of its divergent WAL"),
        ([*FAILOVER, of_n1("wal.analysis_failed", reason="disk full"), BACK], [], [], 2, "be listed: disk full"),
        ([*FAILOVER, WEAKENED], [account(OWN)], [], 2, "weakened in epoch 1: fsync is off"),
        ([*FAILOVER, WEAKENED, of_n1("candidate.chosen", 2, ChoiceReason.SWITCHOVER_TARGET.value)], [], [], 2, None),
        (
            [*FAILOVER, UNLOGGED, of_n1("candidate.chosen", 2, ChoiceReason.SWITCHOVER_TARGET.value)],
            [],
            [],
            2,
            "unlogged tables",
        ),
        ([*FAILOVER, of_n1("durability.weakened", 2)], [account(OWN)], [], 2, None),
        ([BEGAN, opened(2, QUORUM), opened(3, QUORUM)], [account(OWN, epoch=3)], [], 3, None),
        ([BEGAN, opened(2, LOCAL), serving(2, "n2")], [account(OWN)], [], 2, None),
        ([BEGAN, opened(2, LOCAL), serving(2, "n2")], [account(OWN, CLIENTS)], [], 2, "n1 may have acknowledged 1"),
        ([BEGAN, opened(2, LOCAL), serving(2, "n2")], [], [], 2, "commits were asynchronous before epoch 2"),
        ([BEGAN, opened(2, LOCAL)], [account(OWN, unread="a record is broken")], [], 2, "not read to its end"),
        ([BEGAN, opened(2, LOCAL)], [account(OWN, node="n3")], [], 2, "commits were asynchronous before epoch 2"),
        ([BEGAN, opened(2, QUORUM), opened(3, LOCAL)], [account(CLIENTS, epoch=3)], [], 3, "n1 may have"),
        ([BEGAN, opened(2, None), serving(2, "n2")], [], [], 2, "or its quorum before epoch 2"),
        ([opened(3, QUORUM)], [], [], 3, "or its quorum before epoch 2"),
        ([BEGAN, opened(2, QUORUM), opened(2, LOCAL)], [], [], 2, "or its quorum before epoch 2"),
        ([BEGAN, opened(2, QUORUM)], [], ["n3"], 2, "n3 is unreachable"),
        ([], [], [], None, "has no cluster state"),
        (
            [BEGAN, opened(2, LOCAL), serving(2, "n2"), opened(3, LOCAL)],
            [account(OWN, epoch=3)],
            [],
            3,
            "commits were asynchronous before epoch 2",
        ),
    ],
)
def test_proof(
    events: list[Event], accounts: list[LostTransactionReport], silent: list[str], epoch: int, doubt: str | None
) -> None:
    found = assess_losses(events, accounts, silent, epoch)
    assert found.nothing_lost is (doubt is None), found
    assert bool(found.doubts) is (doubt is not None)
    if doubt is not None:
        assert doubt in " ".join(found.doubts)


def test_a_log_of_the_same_timeline_proves_nothing() -> None:
    assert not was_synchronous(account(CLIENTS, timeline=2, epoch=2), get_quorums_by_epoch([opened(2, QUORUM)]))


def test_what_two_nodes_list_is_brought_back_once() -> None:
    """A standby had more of the old primary's log than the one that was promoted."""
    other = LostTransaction(9, Lsn(150), "then", relations={"app.public.t": TupleCounts(inserted=1)})
    read = SalvageResult(is_complete=True, rows=1)
    old = replace(account(CLIENTS, other), salvage=read)
    standby = replace(account(CLIENTS, OWN, node="n2"), salvage=read)
    assert find_duplicate_reports([standby, old]) == {0: old}
    assert find_duplicate_reports([old, replace(standby, transactions=(CLIENTS, other))]) == {1: old}
    later = replace(CLIENTS, lsn=Lsn(190))  # the same number, given away again
    assert find_duplicate_reports([replace(standby, transactions=(later,)), old]) == {}
    assert find_duplicate_reports([replace(standby, timeline=2), old]) == {}
    assert find_duplicate_reports([standby, replace(old, salvage=SalvageResult(is_complete=False))]) == {}
    assert find_duplicate_reports([account(OWN, node="n2"), old]) == {}
