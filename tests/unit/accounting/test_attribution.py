"""Attribution of interrupted transactions to clients, from the proxies' events."""

from typing import Any

from holdfast.accounting.attribution import attribute_transactions, filter_in_doubt
from holdfast.core.model.client_identity import ClientIdentity, InterruptedOutcome
from holdfast.core.model.event import Event
from tests.support.ha.event_histories import event


def entry(n: int, outcome: str = "unknown", epoch: int = 1, **more: Any) -> dict[str, Any]:
    identity = {"user": f"u{n}", "database": "app", "application": "shop", "address": f"10.0.0.7:{n}"}
    return {**identity, "node": "n1", "epoch": epoch, "at_ms": 1000 - n, "outcome": outcome, **more}


def outcomes_event(*clients: Any, unnamed: int = 0) -> Event:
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


def test_clients_are_listed_oldest_first_with_omitted_count() -> None:
    attribution = attribute_transactions(
        [
            event(1, "n1", "alarm", 1, None),
            outcomes_event(entry(1), unnamed=2),
            outcomes_event(entry(2, "rolled_back"), unnamed=3),
        ]
    )
    assert [(c.client.user, c.outcome, c.at_ms) for c in attribution.transactions] == [
        ("u2", InterruptedOutcome.ROLLED_BACK, 998),
        ("u1", InterruptedOutcome.UNKNOWN, 999),
    ]
    assert attribution.omitted_count == 5
    assert [c.client.user for c in filter_in_doubt(attribution.transactions)] == ["u1"]
    assert attribute_transactions([]).transactions == ()


def test_malformed_entries_are_skipped() -> None:
    malformed = [None, "text", {}, entry(1, "committed?"), entry(1, epoch="x"), entry(1, at_ms=None)]  # type: ignore[arg-type]
    assert attribute_transactions([outcomes_event(*malformed)]).transactions == ()
    assert (
        attribute_transactions(
            [event(5, "proxy p", "outcomes.unknown", 2, None, clients="none", omitted_count=None)]
        ).omitted_count
        == 0
    )


def test_client_description_omits_missing_fields() -> None:
    assert ClientIdentity("alice", "app", "billing", "10.0.0.7:5").description == "alice@app (billing) from 10.0.0.7:5"
    assert ClientIdentity("alice", "app").description == "alice@app from an unknown address"
