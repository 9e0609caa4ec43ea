"""Classification of a key by whether it occurs in the ledger, in the lost rows and in the database."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final, NamedTuple

from holdfast.core.model.client_response import ClientResponse

RowKey = tuple[str, ...]
"""Canonical text of each key column."""
ComparedValues = tuple[str | None, ...]
"""Canonical text of each compared column; None is NULL."""


class ReconcileAction(StrEnum):
    """Action recommended for a ledger entry or lost row."""

    REAPPLY = "re-apply"
    REFUND = "refund"
    DIFFERS = "differs"
    REVIEW = "review"
    IGNORE = "ignore"
    NOTHING = "nothing to do"


ACTION_REQUIRED: Final = frozenset(
    (ReconcileAction.REAPPLY, ReconcileAction.REFUND, ReconcileAction.DIFFERS, ReconcileAction.REVIEW)
)

RULES: Final[Mapping[str, tuple[ReconcileAction, str]]] = {
    "reapply.in-ledger": (ReconcileAction.REAPPLY, "in the ledger and lost: the row must be restored"),
    "reapply.change": (
        ReconcileAction.REAPPLY,
        "in the ledger and in the database, but a change that agrees with the ledger was lost",
    ),
    "refund.not-found": (
        ReconcileAction.REFUND,
        "in the ledger, but neither lost nor in the database: refund it, or check whether it was written elsewhere",
    ),
    "differs.lost": (ReconcileAction.DIFFERS, "in the ledger and lost, but the compared columns differ"),
    "differs.in-database": (ReconcileAction.DIFFERS, "in the ledger and the database, but the compared columns differ"),
    "review.key-conflict": (
        ReconcileAction.REVIEW,
        "in the ledger and lost, but the row with this key has since been changed or replaced",
    ),
    "review.possibly-repeated": (
        ReconcileAction.REVIEW,
        "in the ledger and lost, but its client may not have seen the commit, and may have repeated it",
    ),
    "review.deleted": (ReconcileAction.REVIEW, "in the ledger, but deleted by a lost transaction"),
    "review.not-found": (
        ReconcileAction.REVIEW,
        "in the ledger but not in the database; it may be lost, because the list of lost rows is incomplete",
    ),
    "review.null-key": (ReconcileAction.REVIEW, "cannot be matched: a key column is NULL"),
    "review.invalid-key": (ReconcileAction.REVIEW, "cannot be matched: the key is not valid for the column's type"),
    "review.unknown-key": (ReconcileAction.REVIEW, "cannot be matched: the key of the lost row is unavailable"),
    "ignore.not-in-ledger": (
        ReconcileAction.IGNORE,
        "lost and not in the ledger: ignore it, or ask the client to repeat the transaction",
    ),
    "nothing.in-database": (ReconcileAction.NOTHING, "in the ledger and in the database"),
    "nothing.restored": (ReconcileAction.NOTHING, "lost, but already restored in the database"),
}
"""Action and description of each rule. Exactly one rule applies to each ledger entry and each lost row."""

_REPORTED_ABSENT: Final = (
    ClientResponse.ROLLED_BACK,
    ClientResponse.REPLAYED,
    ClientResponse.ROLLED_BACK_OR_REPLAYED,
    ClientResponse.REPORTED_ABSENT,
)
"""Responses after which a second attempt is to be expected, possibly with another key."""

_LOST_ROW_RULE_PRIORITY = (
    "reapply.in-ledger",
    "reapply.change",
    "review.possibly-repeated",
    "review.key-conflict",
    "review.deleted",
    "differs.lost",
)
"""Rules that a lost row inherits from the ledger entries with its key, in order of precedence."""


def get_action(rule: str) -> ReconcileAction:
    return RULES[rule][0]


class RowImage(NamedTuple):
    """Digest of an entire row, with the values of the compared columns."""

    digest: bytes
    values: ComparedValues


@dataclass(frozen=True, slots=True)
class LostChange:
    """Lost change to one row. ``transaction`` is an index in commit order."""

    transaction: int
    before: RowImage | None
    after: RowImage | None
    response: ClientResponse = field(default=ClientResponse.POSSIBLY_COMMITTED, kw_only=True)

    @property
    def sort_key(self) -> tuple[int, bool]:
        """Order in which, within a transaction, a delete precedes an insert of the same key."""
        return self.transaction, self.after is not None


class _RowState(StrEnum):
    """State of the database compared with a lost change."""

    SAME = "same"
    MISSING = "missing"
    CONFLICTING = "conflicting"


def classify_entry(
    values: ComparedValues,
    lost: Sequence[LostChange],
    current_rows: Sequence[RowImage],
    *,
    is_unique: bool,
    is_complete: bool,
) -> str:
    """Return the rule for a ledger entry, given the lost changes and current rows with its key.

    ``is_unique`` means that a key identifies at most one row; ``is_complete`` that all lost rows are known.
    """
    matches = any(values == image.values for image in current_rows)
    if not lost:
        if not current_rows:
            return "refund.not-found" if is_complete else "review.not-found"
        return "nothing.in-database" if matches else "differs.in-database"
    states = compare_with_current(lost, current_rows, is_unique=is_unique)
    missing = [change for change, state in zip(_sort_changes(lost), states, strict=True) if state is _RowState.MISSING]
    if not missing:
        if _RowState.CONFLICTING in states:
            return "review.key-conflict"
        if not current_rows:
            return "review.deleted"
        return "nothing.restored" if matches else "differs.in-database"
    last = missing[-1]
    candidates = [image for c in ([last] if is_unique else missing) if (image := c.after or c.before) is not None]
    if not any(values == image.values for image in candidates):
        return "nothing.in-database" if matches else "differs.lost"
    if last.after is None:
        return "review.deleted"
    # The ledger decides a commit in doubt, unless another row already accounts for the entry.
    has_other_row = matches and not is_unique
    if any(
        c.response in _REPORTED_ABSENT or (has_other_row and not c.response.is_restored_by_default) for c in missing
    ):
        return "review.possibly-repeated"
    is_change = bool(current_rows) if is_unique else last.before is not None
    return "reapply.change" if is_change else "reapply.in-ledger"


def classify_lost_changes(
    entries: Collection[ComparedValues],
    lost: Sequence[LostChange],
    current_rows: Sequence[RowImage],
    *,
    is_unique: bool,
) -> list[str]:
    """Return the rule for each lost change of a key, in input order."""
    if not is_unique and len(lost) > 1:
        return [classify_lost_changes(entries, [change], current_rows, is_unique=False)[0] for change in lost]
    entry_rules = {classify_entry(e, lost, current_rows, is_unique=is_unique, is_complete=True) for e in entries}
    inherited_rule = next((rule for rule in _LOST_ROW_RULE_PRIORITY if rule in entry_rules), "ignore.not-in-ledger")
    is_same = _RowState.SAME in compare_with_current(lost, current_rows, is_unique=is_unique)
    return ["nothing.restored" if is_same else inherited_rule] * len(lost)


def compare_with_current(
    lost: Sequence[LostChange], current_rows: Sequence[RowImage], *, is_unique: bool
) -> list[_RowState]:
    """Return the state of each change in commit order. For a unique key, only the final row version counts."""
    ordered = _sort_changes(lost)
    current_digests = {image.digest for image in current_rows}
    if not is_unique:
        return [_compare_change(change, current_digests) for change in ordered]
    last = ordered[-1].after
    earlier = {image.digest for c in ordered for image in (c.before, c.after) if image is not None}
    if current_digests == ({last.digest} if last is not None else set()):
        state = _RowState.SAME
    elif current_digests:
        state = _RowState.MISSING if current_digests <= earlier else _RowState.CONFLICTING
    else:
        state = _RowState.MISSING if ordered[0].before is None else _RowState.CONFLICTING
    return [state] * len(ordered)


def _compare_change(change: LostChange, current_digests: set[bytes]) -> _RowState:
    if change.after is None:
        gone = change.before is None or change.before.digest not in current_digests
        return _RowState.SAME if gone else _RowState.MISSING
    return _RowState.SAME if change.after.digest in current_digests else _RowState.MISSING


def _sort_changes(lost: Sequence[LostChange]) -> list[LostChange]:
    return sorted(lost, key=lambda change: change.sort_key)
