"""Transactions on lists as their clients saw them, and their representation for elle-cli."""

import json
from collections.abc import Iterable
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import NamedTuple


class Append(NamedTuple):
    """The addition of an element to the end of a list. No element is appended to the same list twice."""

    key: int
    element: int


class Read(NamedTuple):
    """A read of a whole list. ``elements`` has a meaning only in an acknowledged transaction."""

    key: int
    elements: tuple[int, ...] = ()


Step = Append | Read


class Completion(StrEnum):
    """The outcome that a client was told, by Elle's names: committed, not committed, or unknown."""

    OK = "ok"
    FAIL = "fail"
    INFO = "info"


@dataclass(slots=True)
class Transaction:
    """One attempt. All times of a history come from one monotonic clock."""

    number: int
    """Unique in its history, and not negative."""
    session: int
    """The client's connection, which ends after an unknown outcome."""
    steps: tuple[Step, ...]
    completion: Completion
    began_ns: int
    ended_ns: int
    is_single_statement: bool = False
    may_use_standby: bool = False
    used_standby: bool = False
    is_final: bool = False
    """True for a read of the primary after all other transactions have ended."""

    @property
    def appends(self) -> list[Append]:
        return [step for step in self.steps if isinstance(step, Append)]

    def __str__(self) -> str:
        return f"T{self.number}"


def write_elle_history(transactions: Iterable[Transaction], path: Path) -> None:
    """Write a JSON array for ``elle-cli --model list-append``, with one operation per line. Raises `OSError`."""
    events: list[tuple[int, str, Transaction]] = []
    for transaction in transactions:
        events.append((transaction.began_ns, "invoke", transaction))
        events.append((transaction.ended_ns, transaction.completion, transaction))
    events.sort(key=lambda event: event[0])
    with path.open("w") as file:
        file.write("[")
        for index, (at_ns, kind, transaction) in enumerate(events):
            operation = {
                "index": index,
                "time": at_ns - events[0][0],
                "type": kind,
                "process": transaction.session,
                "f": "txn",
                "value": [_encode(step, has_result=kind == Completion.OK) for step in transaction.steps],
                "name": str(transaction),
            }
            file.write(",\n" if index else "\n")
            file.write(json.dumps(operation, separators=(",", ":")))
        file.write("\n]\n")


def _encode(step: Step, *, has_result: bool) -> tuple[str, int, object]:
    if isinstance(step, Append):
        return "append", step.key, step.element
    return "r", step.key, step.elements if has_result else None
