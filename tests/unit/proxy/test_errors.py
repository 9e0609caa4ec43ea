"""The errors that the proxy sends in place of a server's response."""

from dataclasses import replace

import pytest

from holdfast.core.model.outcome import TransactionOutcome
from holdfast.core.pgwire import messages as m
from holdfast.proxy.errors import build_loss_error, make_fatal
from holdfast.proxy.protocol.connection_loss import ConnectionLoss


@pytest.mark.parametrize(
    ("is_outcome_unknown", "outcome", "hint"),
    [
        (False, TransactionOutcome.UNKNOWN, "Reconnect and retry the transaction."),
        (True, TransactionOutcome.ABORTED, "Reconnect and retry the transaction."),
        (True, TransactionOutcome.UNKNOWN, "Original hint. Reconnect to continue."),
        (True, TransactionOutcome.COMMITTED, "Original hint. Reconnect to continue."),
    ],
    ids=["not sent", "rolled back", "in doubt", "committed"],
)
def test_fatal_error_advises_a_retry_only_for_an_uncommitted_transaction_whatever_its_wording(
    is_outcome_unknown: bool, outcome: TransactionOutcome, hint: str
) -> None:
    loss = ConnectionLoss(is_outcome_unknown, (), m.IDLE, awaits_sync=False)
    report = replace(build_loss_error(loss, "connection reset", outcome), hint="Original hint.")
    assert make_fatal(report) == m.fatal(report.sqlstate, report.text, detail=report.detail, hint=hint)
