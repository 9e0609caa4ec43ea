"""Comparison of the messages that a client receives with its requests and with the ledger."""

from collections import deque

from holdfast.core.pgwire import messages as m
from tests.support.proxy.generated import statements as s
from tests.support.proxy.generated.ledger import Ledger, Transaction
from tests.support.proxy.generated.statements import Action, Violation
from tests.support.proxy.generated.workload import Batch, Response, Statement, Workload

_MAY_PIN = (s.LOCK, s.AMBIGUOUS_INSERT, s.SET_CONFIG)
"""The last pins the session only if its server is lost before the state check."""
_ENDS = (Action.COMMIT, Action.ROLLBACK)
_UNKNOWN = "08007"
_COMMITTED = "VC001"
_CANCELED = "57014"
_NOT_COMMITTED = ("40001", "40P01", "53100", "53300", "53400", _CANCELED, "57P01", "57P03", "25P03")
_PROMOTED_STANDBY = "25006"
"""It ends a session that begins another transaction on a promoted standby (docs/client/connecting.md)."""


class ResponseChecker:
    """The state of a session as its client knows it. `receive` raises `Violation`."""

    def __init__(self, ledger: Ledger, workload: Workload, *, is_survivable: bool = False) -> None:
        self.pending: deque[Batch] = deque()
        self.status = m.IDLE
        self.visible_writes: set[int] = set()
        """The committed writes that every read must return."""
        self.fatal: m.ErrorReport | None = None
        self.last_value = b""
        self.may_be_pinned = False
        self._ledger = ledger
        self._workload = workload
        self._is_survivable = is_survivable
        self._open_writes: set[int] = set()
        self._saved_writes: set[int] = set()
        self._values = {s.SETTING_DEFAULT}
        """The values that `SETTING` may have; several after an unknown outcome."""
        self._uncommitted_value = ""
        self._transaction_value = ""
        self._locks = 0
        self._is_read_only_block = False

    def expect(self, batch: Batch) -> None:
        self.pending.append(batch)
        for transaction in batch.transactions:
            transaction.is_commit_sent = True
        self.may_be_pinned |= any(statement.template in _MAY_PIN for statement in batch.statements)

    def receive(self, kind: int, body: bytes) -> None:
        if self.fatal is not None:
            raise Violation(f"malformed response: {chr(kind)} after a fatal error")
        if kind in (m.NOTICE, m.PARAMETER_STATUS):
            return
        if kind == m.ERROR:
            self._receive_error(m.read_error_report(body))
            return
        if not self.pending:
            raise Violation(f"malformed response: {chr(kind)} without a request")
        batch = self.pending[0]
        expected = batch.responses[0].kind if batch.responses and batch.error is None else m.READY_FOR_QUERY
        if kind != expected:
            raise Violation(f"malformed response: {chr(kind)} instead of {chr(expected)}")
        if kind == m.READY_FOR_QUERY:
            self._receive_ready(self.pending.popleft(), body[0])
            return
        response = batch.responses.popleft()
        if kind == m.DATA_ROW:
            self._receive_row(response, [value or b"" for value in m.read_data_row(body)])
        elif kind == m.COMMAND_COMPLETE:
            self._complete(response.statement, body[:-1])
        elif kind == m.PARSE_COMPLETE and response.detail is not None:
            self._workload.prepared[response.statement.template] = response.detail

    def _receive_row(self, response: Response, row: list[bytes]) -> None:
        statement = response.statement
        self.last_value = row[0]
        if statement.template is s.SHOW_LSN:
            return
        if len(row) != statement.template.columns or row[0] != b"%d" % statement.number:
            raise Violation(f"foreign row: {row[0]!r} for statement {statement.number}")
        if statement.template.action is not Action.READ:
            return
        if row[1] != response.detail:
            raise Violation(f"repeated or missing row: statement {statement.number}")
        listed, value, locks, _ = row[2].decode().split("|")
        required = self.visible_writes | self._open_writes
        if missing := required - {int(write) for write in listed.split(",") if write}:
            raise Violation(f"stale read: statement {statement.number} lacks {sorted(missing)}")
        values = {self._transaction_value} if self._transaction_value else self._values
        if value not in values:
            raise Violation(f"wrong setting: statement {statement.number} saw {value} instead of {sorted(values)}")
        if int(locks) != self._locks:
            raise Violation(f"wrong advisory locks: statement {statement.number} saw {locks}")

    def _complete(self, statement: Statement, tag: bytes) -> None:
        template = statement.template
        has_failed = self.status == m.IN_FAILED_TRANSACTION
        expected = b"ROLLBACK" if has_failed else template.tag
        if tag.split()[0] != expected.partition(b" ")[0]:
            raise Violation(f"wrong command tag: {tag!r} instead of {expected!r}")
        match template.action:
            case Action.BEGIN:
                self._is_read_only_block = template is s.BEGIN_READ_ONLY
                self.status = m.IN_TRANSACTION
            case Action.WRITE:
                self._open_writes.add(statement.number)
            case Action.COMMIT:
                assert statement.transaction is not None
                if has_failed:
                    self._ledger.deny(statement.transaction)
                else:
                    self._acknowledge(statement.transaction)
                self._end_transaction(is_committed=not has_failed)
                if template is s.COMMIT_AND_CHAIN:
                    self.status = m.IN_TRANSACTION
            case Action.ROLLBACK:
                self._end_transaction(is_committed=False)
            case Action.SAVEPOINT:
                self._saved_writes = set(self._open_writes)
            case Action.ROLLBACK_TO:
                self._open_writes = set(self._saved_writes)
                self.status = m.IN_TRANSACTION
            case Action.SET if template.setting == s.SET.setting:
                self._uncommitted_value = str(statement.number)
                self._transaction_value = str(statement.number)
            case Action.SET_LOCAL:
                self._transaction_value = str(statement.number)
            case Action.LOCK:
                self._locks += 1

    def _acknowledge(self, transaction: Transaction) -> None:
        self._ledger.acknowledge(transaction)
        self.visible_writes.update(transaction.writes)

    def _end_transaction(self, *, is_committed: bool) -> None:
        if is_committed and self._uncommitted_value:
            self._values = {self._uncommitted_value}
        self.status = m.IDLE
        self._uncommitted_value = ""
        self._transaction_value = ""
        self._open_writes = set()

    def _receive_ready(self, batch: Batch, status: int) -> None:
        allowed = {self.status} if batch.error is None else self._list_statuses_after_error(batch)
        if status not in allowed:
            raise Violation(f"wrong transaction status: {chr(status)} instead of {bytes(sorted(allowed)).decode()}")
        self.status = status
        if batch.error is None:
            for transaction in _list_undecided(batch):
                self._acknowledge(transaction)
        if status == m.IDLE:
            self._end_transaction(is_committed=batch.error is None)

    def _list_statuses_after_error(self, batch: Batch) -> set[int]:
        """Return the valid statuses. A block stays failed until the client ends it, even if its BEGIN never ran."""
        skipped = [r.statement.template.action for r in batch.responses if r.kind == m.COMMAND_COMPLETE]
        if self.status == m.IDLE and Action.BEGIN not in skipped:
            prepares_begin = any(response.statement.template is s.BEGIN for response in batch.responses)
            is_unknown = any(statement.template is s.AMBIGUOUS_INSERT for statement in batch.statements)
            return {m.IDLE, m.IN_FAILED_TRANSACTION} if prepares_begin or is_unknown else {m.IDLE}
        if any(statement.template.action in _ENDS for statement in batch.statements):
            return {m.IDLE, m.IN_FAILED_TRANSACTION}
        return {m.IN_FAILED_TRANSACTION}

    def _receive_error(self, error: m.ErrorReport) -> None:
        if error.is_fatal:
            self.fatal = error
            is_idle = self.status == m.IDLE and not self.pending
            if is_idle and not self.may_be_pinned:
                raise Violation(f"idle session ended: {error.sqlstate}")
        elif not self.pending or self.pending[0].error is not None:
            raise Violation(f"malformed response: error {error.sqlstate} without a request")
        else:
            self._check_cause(self.pending[0], error)
            self.pending[0].error = error
        is_promoted = error.sqlstate == _PROMOTED_STANDBY and "promoted" in error.text
        if error.routine is None and not is_promoted and error.sqlstate not in (_UNKNOWN, _COMMITTED, *_NOT_COMMITTED):
            raise Violation(f"unexpected error from the proxy: {error.sqlstate} {error.text}")
        batches = list(self.pending) if error.is_fatal else [self.pending[0]]
        undecided = [transaction for batch in batches for transaction in _list_undecided(batch)]
        if error.sqlstate in (_UNKNOWN, _COMMITTED):
            statements = [statement for batch in batches for statement in batch.statements]
            self._values |= {str(each.number) for each in statements if each.template.action is Action.SET}
            self._values.add(self._uncommitted_value)
        else:
            for transaction in undecided:
                self._ledger.deny(transaction)
        if error.sqlstate == _COMMITTED and undecided:
            self._acknowledge(undecided[0])

    def _check_cause(self, batch: Batch, error: m.ErrorReport) -> None:
        """Check that a direct connection could have survived this error, unless the session has opted in."""
        if error.sqlstate == _CANCELED:
            if not batch.may_be_cancelled:
                raise Violation("cancelled without a request")
            return
        allowed = [statement.template.sqlstate for statement in batch.statements]
        if self.status == m.IN_FAILED_TRANSACTION:
            allowed += ["25P02", "3B001"]
        continues_after_end = any(statement.template.action in _ENDS for statement in batch.statements[:-1])
        if self._is_read_only_block and continues_after_end and batch.messages[0][0] == m.QUERY:
            allowed.append("0A000")  # the Query would have to begin on a standby and end on the primary
        if error.sqlstate in allowed:
            return
        if error.routine is not None:
            raise Violation(f"unexpected error from the server: {error.sqlstate}")
        if not self._is_survivable:
            raise Violation(f"error is not fatal: {error.sqlstate}")


def _list_undecided(batch: Batch) -> list[Transaction]:
    return [each for each in batch.transactions if not each.is_acknowledged and not each.is_denied]
