"""The transaction status after a batch that the proxy answers with an error, without sending it to a server."""

from __future__ import annotations

from holdfast.core.pgwire import messages as m
from holdfast.core.sql.lexer import TransactionControl, is_chained
from holdfast.core.sql.script import analyze
from holdfast.proxy.protocol.request import EXECUTING_MESSAGES, Request
from holdfast.proxy.protocol.requests import Portals, RequestTracker


class RejectedBatch:
    """A batch whose messages are discarded up to Sync, as PostgreSQL does after an error.

    A block that the batch would have opened or left open counts as failed. Otherwise the statements that the client
    meant to run in it would commit one by one.
    """

    def __init__(self, report: m.ErrorReport, status: int, texts: dict[bytes, bytes], portals: Portals) -> None:
        """Begin in the transaction ``status``. ``texts`` and ``portals`` are copied: no server sees these messages."""
        self.report = report
        self.status = m.IDLE if status == m.IDLE else m.IN_FAILED_TRANSACTION
        self.is_status_known = True
        self._requests = RequestTracker()
        self._requests.texts = dict(texts)
        self._requests.portals = dict(portals)

    def add(self, request: Request) -> None:
        """Account for a discarded message. Raises `ProtocolViolationError`."""
        kind = request.kind
        sql = self._requests.get_sql(kind, request.buffer, request.start, request.end)
        self._requests.track(kind, request.buffer, request.start, request.end)
        facts = analyze(sql or b"")
        for statement, control in zip(facts.statements, facts.controls, strict=True):
            if control is TransactionControl.UNKNOWN:
                self.is_status_known = False
            elif control is TransactionControl.BEGIN:
                self.status = m.IN_FAILED_TRANSACTION
            elif kind in EXECUTING_MESSAGES and control in (TransactionControl.COMMIT, TransactionControl.ROLLBACK):
                self.status = self.status if is_chained(statement) else m.IDLE
