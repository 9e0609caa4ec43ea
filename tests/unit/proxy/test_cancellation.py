"""The decision whether a cancel request for a possible commit is sent."""

import pytest

from holdfast.core.model.backend_waits import classify_wait
from holdfast.proxy.cancellation import decide_cancel

RUNNING = ("", "")
LOCK = ("Lock", "transactionid")
STANDBYS = ("IPC", "SyncRep")


@pytest.mark.parametrize(
    ("events", "expected"),
    [
        ([LOCK], True),
        ([RUNNING], None),
        ([RUNNING, RUNNING], True),
        ([RUNNING, ("IO", "DataFileRead")], True),
        ([RUNNING, ("IO", "WALSync")], None),
        ([RUNNING, ("IO", "WalSync")], None),
        ([RUNNING, ("LWLock", "SyncRep")], None),
        ([("LWLock", "WALWrite")] * 10, None),
        ([RUNNING, STANDBYS], None),
        ([STANDBYS, LOCK], True),
        ([STANDBYS] * 4, False),
    ],
)
def test_request_is_sent_only_before_the_commit_record(events: list[tuple[str, str]], expected: bool | None) -> None:
    assert decide_cancel([classify_wait(*event) for event in events]) is expected
