"""Whose the cut off transactions were, read from the proxies' entries of the journal."""

from __future__ import annotations

from typing import Any

from holdfast.forensics.lost.attribution import attribute_transactions, filter_in_doubt
from holdfast.model.client_identity import ClientIdentity, InterruptedOutcome
from holdfast.model.event import Event
from holdfast.model.outcome import TransactionOutcome, XactStatus
from holdfast.outcome.rules import MAX_CLIENTS_NAMED, OutcomeEvidence, decide_outcome
from tests.support.ha.event_histories import event


def entry(n: int, told: str = "unknown", epoch: int = 1, **more: Any) -> dict[str, Any]:
    who = {"user": f"u{n}", "database": "app", "application": "shop", "address": f"10.0.0.7:{n}"}
    return {**who, "node": "n1", "epoch": epoch, "at_ms": 1000 - n, "outcome": told, **more}


def entries(*clients: Any, unnamed: int = 0) -> Event:
    return event(
        5,
        "proxy p",
        "outcomes.unknown",
        2,
        None,
        unknown=1,
        rolled_back=1,
        omitted_count=unnamed,
        clients=list(clients),
    )


def test_clients_are_told_oldest_first_with_how_many_are_not_named() -> None:
    found = attribute_transactions(
        [event(1, "n1", "alarm", 1, None), entries(entry(1), unnamed=2), entries(entry(2, "rolled_back"), unnamed=3)]
    )
    assert [(c.client.user, c.outcome, c.at_ms) for c in found.transactions] == [
        ("u2", InterruptedOutcome.ROLLED_BACK, 998),
        ("u1", InterruptedOutcome.UNKNOWN, 999),
    ]
    assert found.omitted_count == 5
    assert [c.client.user for c in filter_in_doubt(found.transactions)] == ["u1"]
    assert attribute_transactions([]).transactions == ()


def test_what_cannot_be_read_is_left_out() -> None:
    odd = [None, "text", {}, entry(1, "committed?"), entry(1, epoch="x"), entry(1, at_ms=None)]  # type: ignore[arg-type]
    assert attribute_transactions([entries(*odd)]).transactions == ()
    assert (
        attribute_transactions(
            [event(5, "proxy p", "outcomes.unknown", 2, None, clients="none", omitted_count=None)]
        ).omitted_count
        == 0
    )


def test_a_client_in_words() -> None:
    assert ClientIdentity("alice", "app", "billing", "10.0.0.7:5").description == "alice@app (billing) from 10.0.0.7:5"
    assert ClientIdentity("alice", "app").description == "alice@app from an unknown address"


def test_an_unknown_outcome_names_the_clients_that_have_no_answer() -> None:
    journal = (
        entries(*(entry(n) for n in range(MAX_CLIENTS_NAMED + 2)), entry(50, "rolled_back"), entry(51, epoch=2)),
    )
    evidence = OutcomeEvidence(2, XactStatus.ABORTED, False, (), (), events=journal)
    answer = decide_outcome(800, 1, evidence)
    assert answer.outcome is TransactionOutcome.UNKNOWN
    named = [words for words in answer.evidence if "in-doubt client" in words]
    assert len(named) == MAX_CLIENTS_NAMED
    assert (
        f"in-doubt client in epoch 1: u{MAX_CLIENTS_NAMED + 1}@app (shop) from 10.0.0.7:{MAX_CLIENTS_NAMED + 1}"
        in named
    )
    assert "and 2 more: see `holdfast lost show`" in answer.evidence
