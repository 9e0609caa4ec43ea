"""Extraction of selected transactions from a recovery script.

Quoted names and values never span lines (`holdfast.core.model.quoting`), so they cannot imitate a transaction header.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping

from holdfast.incident.forensics.lost.salvage.preamble import CONNECT

_TRANSACTION_HEADER = re.compile(r"-- transaction (?P<xid>[0-9]+),")


def extract_transactions(lines: Iterable[str], selected: Mapping[int, Iterable[str]]) -> Iterator[str]:
    """Yield the lines of the selected transactions and of their databases' preambles, unchanged.

    ``selected`` maps each transaction ID to notes, which are inserted as comments.
    """
    is_selected = in_preamble = False
    preamble: list[str] = []
    for line in lines:
        if (header := _TRANSACTION_HEADER.match(line)) is not None:
            is_selected = int(header["xid"]) in selected
            in_preamble = False
            if is_selected:
                yield from preamble
                preamble = []
                yield "\n"
                yield line
                yield from (f"-- {note}\n" for note in selected[int(header["xid"])])
                continue
        elif line.startswith(CONNECT):
            is_selected = False
            in_preamble = True
            preamble = ["\n"]
        if in_preamble and line.strip():
            preamble.append(line)
        elif is_selected and line.strip():
            yield line


def end_open_transaction(lines: Iterable[str]) -> Iterator[str]:
    """Yield a script's lines, and roll back a transaction that salvage could not write to its end."""
    is_open = False
    for line in lines:
        if line.startswith(("BEGIN;", "COMMIT;", "ROLLBACK;")):
            is_open = line.startswith("BEGIN;")
        yield line
    if is_open:
        yield "ROLLBACK; -- incomplete: the remaining rows of this transaction were not salvaged\n"
