"""What to do about one key: it is in the ledger or not, lost or not, and in the database or not. Pure."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final, NamedTuple

RowKey = tuple[str, ...]
"""The values of the key's columns, each as the one text that stands for it."""
ComparedValues = tuple[str | None, ...]
"""The values of the compared columns, likewise; None is NULL."""


class ReconcileAction(StrEnum):
    """What to do."""

    REAPPLY = "re-apply"
    REFUND = "refund"
    DIFFERS = "differs"
    REVIEW = "review"
    IGNORE = "ignore"
    NOTHING = "nothing to do"


ACTION_REQUIRED: Final = frozenset(
    (ReconcileAction.REAPPLY, ReconcileAction.REFUND, ReconcileAction.DIFFERS, ReconcileAction.REVIEW)
)
"""What somebody must do something about."""

RULES: Final[Mapping[str, tuple[ReconcileAction, str]]] = {
    "reapply.in-ledger": (
        ReconcileAction.REAPPLY,
        "in the ledger and lost: the world outside has seen it, and the database must have it again",
    ),
    "reapply.change": (
        ReconcileAction.REAPPLY,
        "in the ledger and in the database, but a change of it is lost, and the ledger does not speak against it",
    ),
    "refund.not-found": (
        ReconcileAction.REFUND,
        "in the ledger, and neither lost nor in the database: never written, or elsewhere; refund it, or look there",
    ),
    "differs.lost": (ReconcileAction.DIFFERS, "in the ledger and lost, with other values in the compared columns"),
    "differs.in-database": (
        ReconcileAction.DIFFERS,
        "in the ledger and in the database, with other values in the compared columns",
    ),
    "review.key-conflict": (
        ReconcileAction.REVIEW,
        "in the ledger and lost, and the database has another row under its key: changed since, or of somebody else",
    ),
    "review.deleted": (
        ReconcileAction.REVIEW,
        "in the ledger, but a lost transaction had deleted it: which of the two is right?",
    ),
    "review.not-found": (
        ReconcileAction.REVIEW,
        "in the ledger and not in the database; it may be lost, for not everything that was lost is known",
    ),
    "review.null-key": (ReconcileAction.REVIEW, "a column of its key is NULL: it cannot be matched with anything"),
    "review.invalid-key": (
        ReconcileAction.REVIEW,
        "its key is no value of the column's type: it cannot be matched with anything",
    ),
    "review.unknown-key": (
        ReconcileAction.REVIEW,
        "a lost row whose key is not known any more: it cannot be matched with anything",
    ),
    "ignore.not-in-ledger": (
        ReconcileAction.IGNORE,
        "lost, and the ledger knows nothing of it: nobody outside has seen it; ignore it, or ask its client to repeat",
    ),
    "nothing.in-database": (ReconcileAction.NOTHING, "in the ledger and in the database"),
    "nothing.restored": (ReconcileAction.NOTHING, "lost, and in the database again as it was lost"),
}
"""Each ledger entry and each lost row falls under exactly one."""

_LOST_ROW_RULE_PRIORITY = (
    "reapply.in-ledger",
    "reapply.change",
    "review.key-conflict",
    "review.deleted",
    "differs.lost",
)
"""What a lost row takes over from the entries of its key, the first that there is."""


def get_action(rule: str) -> ReconcileAction:
    """What a rule says to do."""
    return RULES[rule][0]


class RowImage(NamedTuple):
    """A row: a digest of all of it, and its values in the compared columns."""

    digest: bytes
    values: ComparedValues


@dataclass(frozen=True, slots=True)
class LostChange:
    """What a lost transaction did to one row; ``transaction`` counts them in the order of their commits."""

    transaction: int
    before: RowImage | None
    after: RowImage | None

    @property
    def sort_key(self) -> tuple[int, bool]:
        """Within a transaction a row goes before another one takes its key."""
        return self.transaction, self.after is not None


class _RowState(StrEnum):
    """The database against what was lost of a key."""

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
    """The rule for one ledger entry, given all that was lost of its key and all that the database has of it now.

    ``is_unique``: the database has at most one row for a key. ``is_whole``: all that was lost is known.
    """
    matches = any(values_match(values, image.values) for image in current_rows)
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
    if not any(values_match(values, image.values) for image in candidates):
        return "nothing.in-database" if matches else "differs.lost"
    if last.after is None:
        return "review.deleted"
    is_change = bool(current_rows) if is_unique else last.before is not None
    return "reapply.change" if is_change else "reapply.in-ledger"


def classify_lost_changes(
    entries: Collection[ComparedValues],
    lost: Sequence[LostChange],
    current_rows: Sequence[RowImage],
    *,
    is_unique: bool,
) -> list[str]:
    """The rule for each lost change of a key, in the order in which they were given."""
    if not is_unique and len(lost) > 1:
        return [classify_lost_changes(entries, [change], current_rows, is_unique=False)[0] for change in lost]
    entry_rules = {classify_entry(e, lost, current_rows, is_unique=is_unique, is_complete=True) for e in entries}
    inherited_rule = next((rule for rule in _LOST_ROW_RULE_PRIORITY if rule in entry_rules), "ignore.not-in-ledger")
    is_same = _RowState.SAME in compare_with_current(lost, current_rows, is_unique=is_unique)
    return ["nothing.restored" if is_same else inherited_rule] * len(lost)


def compare_with_current(
    lost: Sequence[LostChange], current_rows: Sequence[RowImage], *, is_unique: bool
) -> list[_RowState]:
    """Of each change, in order. Of a key that names one row only its last state counts: the others led to it."""
    ordered, current_digests = _sort_changes(lost), {image.digest for image in current_rows}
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


def values_match(entry: ComparedValues, image: ComparedValues) -> bool:
    """Whether an entry and a row have the same values in the compared columns."""
    return entry == image
