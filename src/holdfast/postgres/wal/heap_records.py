"""Extraction of tuple locations from pg_waldump's descriptions of heap records.

The format depends on the version: `DELETE off 2` (14, 15) or `DELETE xmax: 740, off: 2` (16 and later). Versions 14 and
15 do not print the offsets of a MULTI_INSERT.
"""

import re
from collections.abc import Iterator
from typing import NamedTuple

UNKNOWN_OFFSET = 0
"""Offset of a tuple for which only the block is known. Valid offsets start at 1."""

_BLOCK = re.compile(r"blkref #(\d+): rel (\d+/\d+/\d+)(?: fork (\w+))? blk (\d+)")
_OFFSET = re.compile(r"\boff:? (\d+)")
_OLD_AND_NEW = re.compile(r"\b(?:old_)?off:? (\d+).*?\bnew[ _]off:? (\d+)")
_OFFSETS = re.compile(r"offsets: \[([\d, ]*)\]")
_TUPLE_COUNT = re.compile(r"(?:ntuples: )?(\d+)(?: tuples)?")


class TupleLocation(NamedTuple):
    """A tuple's physical location. `relation` is `tablespace/database/filenode`."""

    relation: str
    block: int
    offset: int


def is_catalog(relation: str) -> bool:
    """Return whether the filenode is below FirstNormalObjectId, which indicates a system catalog."""
    return int(relation.rsplit("/", 1)[1]) < 16384


class RowWrite(NamedTuple):
    """One tuple written by (sub)transaction ``xid``: an insert has no ``old``, a delete no ``new``."""

    xid: int
    old: TupleLocation | None
    new: TupleLocation | None


def parse_tuple_locations(operation: str, desc: str) -> Iterator[tuple[TupleLocation | None, TupleLocation | None]]:
    """Yield the old and new location of each tuple in a heap record. `operation` excludes `+INIT`."""
    blocks = {int(n): (rel, int(blk)) for n, rel, fork, blk in _BLOCK.findall(desc) if fork in ("", "main")}
    if 0 not in blocks:
        return
    head = desc.split(", blkref", 1)[0]
    if operation == "INSERT" and (match := _OFFSET.search(head)):
        yield None, TupleLocation(*blocks[0], int(match[1]))
    elif operation == "DELETE" and (match := _OFFSET.search(head)):
        yield TupleLocation(*blocks[0], int(match[1])), None
    elif operation in ("UPDATE", "HOT_UPDATE") and (match := _OLD_AND_NEW.search(head)):
        yield TupleLocation(*blocks.get(1, blocks[0]), int(match[1])), TupleLocation(*blocks[0], int(match[2]))
    elif operation == "MULTI_INSERT":
        for offset in _parse_offsets(head):
            yield None, TupleLocation(*blocks[0], offset)


def _parse_offsets(head: str) -> list[int]:
    name, _, rest = head.partition(" ")
    count = int(match[1]) if (match := _TUPLE_COUNT.match(rest)) else 0
    if name.endswith("+INIT"):
        return list(range(1, count + 1))
    if offsets_match := _OFFSETS.search(rest):
        return [int(text) for text in offsets_match[1].split(",") if text.strip()]
    return [UNKNOWN_OFFSET] * count
