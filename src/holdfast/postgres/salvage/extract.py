"""Some transactions of a script of lost rows, exactly as they stand in it. Pure.

Names and values never span lines (`holdfast.model.quoting`), so they cannot imitate the head of a transaction.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping

from holdfast.postgres.salvage.preamble import CONNECT

_HEAD = re.compile(r"-- transaction (?P<xid>[0-9]+),")


def only(lines: Iterable[str], chosen: Mapping[int, Iterable[str]]) -> Iterator[str]:
    """The lines of a script that belong to its ``chosen`` transactions, with the databases that they are for.

    What is said of a transaction there goes in front of it, as comments. Lines keep their ends.
    """
    takes = is_connecting = False
    database: list[str] = []
    for line in lines:
        head = _HEAD.match(line)
        if head is not None:
            takes, is_connecting = int(head["xid"]) in chosen, False
            if takes:
                yield from database
                database = []
                yield "\n"
                yield line
                yield from (f"-- {note}\n" for note in chosen[int(head["xid"])])
                continue
        elif line.startswith(CONNECT):
            takes, is_connecting, database = False, True, ["\n"]
        if is_connecting and line.strip():
            database.append(line)
        elif takes and line.strip():
            yield line
