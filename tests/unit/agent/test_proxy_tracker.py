"""Recognition of lost proxies."""

from dataclasses import replace

import pytest

from holdfast.agent.proxy_tracker import ProxyTracker
from holdfast.core.model.topology import ProxyRecord

RECORD = ProxyRecord("h:1", "h:1", "h:2", None, process_id="a", clients=4)
RESTARTED = replace(RECORD, process_id="b", clients=0)


@pytest.mark.parametrize(
    ("updates", "clients"),
    [
        pytest.param([([RECORD], "")], [4], id="lease-expired"),
        pytest.param([([RESTARTED], "ab"), ([RESTARTED], "b")], [4], id="restarted-before-expiry"),
        pytest.param([([RECORD], ""), ([], ""), ([RESTARTED], "b")], [], id="stopped-in-order"),
        pytest.param([([RECORD], ""), ([RECORD], "a")], [], id="returned"),
    ],
)
def test_only_failed_proxy_is_listed(updates: list[tuple[list[ProxyRecord], str]], clients: list[int]) -> None:
    tracker = ProxyTracker()
    tracker.update([RECORD], {"a"}, 0)
    for records, leased in updates:
        tracker.update(records, set(leased), 100)
    assert [record.clients for record in tracker.list_lost(100)] == clients
    assert tracker.list_lost(101) == []


def test_each_lost_worker_is_listed() -> None:
    records = [replace(RECORD, process_id=name, worker=number) for number, name in enumerate("abc", 1)]
    tracker = ProxyTracker()
    tracker.update(records, set("abc"), 0)
    tracker.update(records, {"b"}, 100)
    assert [record.process_name for record in tracker.list_lost(100)] == ["h:1#1", "h:1#3"]
