"""Parsing of pg_waldump output into transactions and the tuples that they wrote.

The format depends on the version: `MULTI_INSERT 3 tuples` (14, 15) or `MULTI_INSERT ntuples: 3` (16 and later).
"""

import re
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace

from holdfast.core.model.commit_token import MAX_MESSAGE_LENGTH, MESSAGE_PREFIX, TokenMessage, is_app_token
from holdfast.core.model.lost_transactions import LostTransaction, TupleCounts, share_client, share_relations
from holdfast.core.model.lsn import Lsn
from holdfast.postgres.wal.heap_records import RowWrite, parse_tuple_locations

RECORD_HEADER_PATTERN = (
    r"\Armgr: (?P<rmgr>\w+)\s+len [^,]*, tx:\s+(?P<xid>\d+), lsn: (?P<lsn>[0-9A-F]+/[0-9A-F]+), prev [^,]*, desc: "
)
"""Pattern up to the description, which can contain text that a user chose, newlines included."""
_RECORD = re.compile(rf"{RECORD_HEADER_PATTERN}(?P<desc>.*)\Z", re.DOTALL)
_RELATION = re.compile(r"blkref #0: rel (\d+/\d+/\d+)")
_TRANSACTION_END = re.compile(
    r"\A(?P<kind>COMMIT_PREPARED|COMMIT|PREPARE)(?: (?:(?P<gid>gid .*|\d+): )?)(?P<at>\d{4}-\d\d-\d\d [\d:.]+ \w+)",
    re.DOTALL,
)
_ABORTED = re.compile(r"\AABORT(?:_PREPARED (?:gid )?(\d+)\b)?")
_NEXT_XID = re.compile(r"\ARUNNING_XACTS nextXid (\d+)|\bxid \d+:(\d+); oid")
_COMPLETED_XID = re.compile(r"\ARUNNING_XACTS nextXid \d+ latestCompletedXid (\d+)")
_SUBXIDS = re.compile(r"subxacts: ([\d ]+)")
_TUPLE_COUNT = re.compile(r"(?:ntuples: )?(\d+)(?: tuples)?")
_MESSAGE = re.compile(
    rf'{RECORD_HEADER_PATTERN}MESSAGE (?P<non>non-)?transactional, prefix "{MESSAGE_PREFIX}"; '
    rf"payload \(\d+ bytes\): ?(?P<bytes>(?:[0-9A-F]{{2}} ?){{0,{MAX_MESSAGE_LENGTH}}})\Z"
)
"""A longer payload is no token. It may have been cut off, and may then be a part of the prefix."""
_OWN_MESSAGE = re.compile(rf'{RECORD_HEADER_PATTERN}MESSAGE transactional, prefix "heartbeat\.holdfast"; ')
"""Follows Holdfast's changes of its temporary logins. Any role can write it, so it applies only to shared catalogs."""
_SHARED_PREFIX = "1664/0/"
_XID_WIDTH = 10
"""Width of the field that precedes the LSN in a record's header."""
_ZERO_LSN = Lsn(0)
_XID_MODULUS = 1 << 32
"""Transaction IDs wrap around, and are compared modulo 2^32."""
_KINDS = {"INSERT": "inserted", "UPDATE": "updated", "HOT_UPDATE": "updated", "DELETE": "deleted"}


@dataclass(slots=True)
class _TupleCounter:
    inserted: int = 0
    updated: int = 0
    deleted: int = 0


@dataclass(slots=True)
class LookBack:
    """Finder of the earlier WAL that lost transactions need.

    Feed it the divergent Transaction records, and then the Standby records before the divergence point.
    """

    xids: set[int] = field(default_factory=set)
    """IDs of the transactions and subtransactions that commit or prepare."""
    start: Lsn | None = None
    """The last record at which none of them had begun. No ID is assigned while RUNNING_XACTS is being written."""
    _oldest_xid: int | None = None

    def feed(self, line: str) -> None:
        match = _RECORD.match(line)
        if match is None:
            return
        desc = match["desc"]
        if end := _TRANSACTION_END.match(desc):
            xid = int(end["gid"] if end["kind"] == "COMMIT_PREPARED" else match["xid"])
            self.xids.update((xid, *_parse_subxids(desc[end.end() :])))
            if self._oldest_xid is None or _precedes(xid, self._oldest_xid):
                self._oldest_xid = xid
        elif running := _NEXT_XID.match(desc):
            has_begun = self._oldest_xid is not None and _precedes(self._oldest_xid, int(running[1]))
            if not has_begun:
                self.start = Lsn.parse(match["lsn"])


@dataclass(slots=True)
class DivergentWalParser:
    """Collector of the transactions that commit or prepare at or after `divergence_lsn`, including earlier writes."""

    divergence_lsn: Lsn
    lost_xids: set[int] | None = None
    """`LookBack.xids`, with which `feed_batch` skips the records of other transactions before the divergence point."""
    writes: list[RowWrite] = field(default_factory=list)
    """Written tuples in WAL order, also of transactions that are not lost. The caller removes them as it reads."""
    committed: list[LostTransaction] = field(default_factory=list)
    next_record: dict[Lsn, Lsn] = field(default_factory=dict)
    """LSN of the record after each commit, if there is one."""
    previous_record: dict[Lsn, Lsn] = field(default_factory=dict)
    """LSN of the record before each commit or prepare."""
    lock_lsns: list[Lsn] = field(default_factory=list)
    """LSNs at which ACCESS EXCLUSIVE locks were taken."""
    next_xid: int | None = None
    """One more than the newest transaction ID in the divergent WAL, regardless of its outcome."""
    first_seen_xid: int | None = None
    """The oldest transaction ID whose writes are known to lie entirely within the WAL that was read."""
    first_new_xid: int | None = None
    """Lower bound of the IDs that the new primary assigns: one more than the newest before the divergence point."""
    sequences: set[str] = field(default_factory=set)
    """The ``tablespace/database/filenode`` of each sequence that the divergent WAL changes."""
    last_lsn: Lsn = _ZERO_LSN
    _tuple_counts: dict[int, dict[str, _TupleCounter]] = field(default_factory=lambda: defaultdict(dict))
    _prepared: dict[int, LostTransaction] = field(default_factory=dict)
    _prepared_before_divergence: dict[int, str] = field(default_factory=dict)
    _markers: dict[int, TokenMessage] = field(default_factory=dict)
    _tokens: dict[int, list[str]] = field(default_factory=dict)

    def feed_batch(self, records: list[str]) -> None:
        """Process one or more consecutive records."""
        last = _RECORD.match(records[-1])
        is_before_divergence = last is not None and Lsn.parse(last["lsn"]) < self.divergence_lsn
        if is_before_divergence and self.lost_xids is not None:
            records = [*self._select_records(records[:-1], self.lost_xids), records[-1]]
        for record in records:
            self.feed(record)

    def feed(self, line: str) -> None:
        """Process one record of the output. Other text is ignored."""
        match = _RECORD.match(line)
        if match is None:
            return
        xid = int(match["xid"])
        desc = match["desc"]
        lsn = Lsn.parse(match["lsn"])
        if self.committed and self.committed[-1].lsn not in self.next_record and lsn > self.committed[-1].lsn:
            self.next_record[self.committed[-1].lsn] = lsn
        xid_match = _NEXT_XID.search(desc) if match["rmgr"] in ("Standby", "XLOG") else None
        if lsn >= self.divergence_lsn:
            self.next_xid = _advance(self.next_xid, int(xid_match[1] or xid_match[2]) - 1 if xid_match else xid)
            self.lost_xids = None
            if match["rmgr"] == "Sequence" and (sequence := _RELATION.search(desc)):
                self.sequences.add(sequence[1])
        else:
            completed = _COMPLETED_XID.match(desc)
            self.first_new_xid = _advance(self.first_new_xid, int(completed[1]) if completed else xid)
        if match["rmgr"] == "Standby" and desc.startswith("LOCK "):
            self.lock_lsns.append(lsn)
        if match["rmgr"] in ("Heap", "Heap2"):
            self._handle_heap_record(xid, desc)
        elif self.first_seen_xid is None and xid_match:
            self.first_seen_xid = int(xid_match[1] or xid_match[2])
        elif match["rmgr"] == "Transaction":
            self._handle_transaction_record(xid, lsn, desc)
        elif match["rmgr"] == "LogicalMessage":
            self._handle_message(line)
        self.last_lsn = lsn

    def list_transactions(self) -> tuple[LostTransaction, ...]:
        """Return the divergent commits in WAL order, then the transactions that are still prepared."""
        transactions = (*self.committed, *self._prepared.values())
        return tuple(replace(t, is_partial=True) if self._may_have_begun_earlier(t) else t for t in transactions)

    def _handle_message(self, line: str) -> None:
        if (marker := parse_commit_marker(line)) is not None:
            self._markers[marker[0]] = marker[2]
        elif (token := parse_application_token(line)) is not None and token[0] is not None:
            self._tokens.setdefault(token[0], []).append(token[1])
        elif own := _OWN_MESSAGE.match(line):
            counts = self._tuple_counts.get(int(own["xid"]), {})
            for relation in [name for name in counts if name.startswith(_SHARED_PREFIX)]:
                del counts[relation]

    def _select_records(self, records: list[str], xids: set[int]) -> Iterator[str]:
        """Yield the records of the given transactions and those on the server's state, without parsing the others."""
        others = set()
        for record in records:
            end = record.find(", lsn: ")
            xid = record[end - _XID_WIDTH : end].lstrip()
            is_other = xid.isdecimal() and int(xid) not in xids
            if not is_other or record.startswith(("rmgr: Standby", "rmgr: XLOG")):
                yield record
            else:
                others.add(xid)
        for xid in others:
            self.first_new_xid = _advance(self.first_new_xid, int(xid))

    def _may_have_begun_earlier(self, transaction: LostTransaction) -> bool:
        return self.first_seen_xid is None or _precedes(transaction.xid, self.first_seen_xid)

    def _handle_heap_record(self, xid: int, desc: str) -> None:
        relation = _RELATION.search(desc)
        operation, _, rest = desc.partition(" ")
        operation = operation.removesuffix("+INIT")
        count_match = _TUPLE_COUNT.match(rest) if operation == "MULTI_INSERT" else None
        kind = "inserted" if count_match is not None else _KINDS.get(operation)
        if relation is None or kind is None or xid == 0:
            return
        counts = self._tuple_counts[xid].setdefault(relation[1], _TupleCounter())
        setattr(counts, kind, getattr(counts, kind) + (int(count_match[1]) if count_match is not None else 1))
        self.writes += [RowWrite(xid, old, new) for old, new in parse_tuple_locations(operation, desc)]

    def _discard(self, xids: tuple[int, ...]) -> None:
        for xid in xids:
            self._markers.pop(xid, None)
            self._tokens.pop(xid, None)
            self._tuple_counts.pop(xid, None)

    def _handle_transaction_record(self, xid: int, lsn: Lsn, desc: str) -> None:
        match = _TRANSACTION_END.match(desc)
        if match is None:
            if aborted := _ABORTED.match(desc):
                xid = int(aborted[1]) if aborted[1] else xid
                self._prepared.pop(xid, None)
                self._discard((xid, *_parse_subxids(desc)))
            return
        gid = match["gid"]
        if match["kind"] == "COMMIT_PREPARED" and gid is not None:
            xid = int(gid)
        subxids = _parse_subxids(desc[match.end() :])
        prepared = self._prepared.pop(xid, None)
        name = gid.removeprefix("gid ") if match["kind"] == "PREPARE" and gid is not None else None
        if lsn < self.divergence_lsn:
            if match["kind"] != "PREPARE":
                self._discard((xid, *subxids))
            elif name is not None:
                self._prepared_before_divergence[xid] = name
            return
        subxids = subxids or (prepared.subxids if prepared is not None else ())
        marker = next((self._markers[x] for x in (xid, *subxids) if x in self._markers), None)
        lost = LostTransaction(
            xid,
            lsn,
            match["at"],
            subxids,
            name,
            self._sum_tuple_counts(xid, subxids),
            self._prepared_before_divergence.get(xid),
            client=None if marker is None else share_client(marker.client),
            commit_token=None if marker is None else marker.token,
            tokens=tuple(token for x in (xid, *subxids) for token in self._tokens.get(x, ())),
        )
        self.previous_record[lsn] = self.last_lsn
        if match["kind"] == "PREPARE":
            self._prepared[xid] = lost
        else:
            self.committed.append(lost)
            self._discard((xid, *subxids))

    def _sum_tuple_counts(self, xid: int, subxids: tuple[int, ...]) -> Mapping[str, TupleCounts]:
        total: dict[str, _TupleCounter] = {}
        for writer in (xid, *subxids):
            for relation, counts in self._tuple_counts.get(writer, {}).items():
                sum_ = total.setdefault(relation, _TupleCounter())
                sum_.inserted += counts.inserted
                sum_.updated += counts.updated
                sum_.deleted += counts.deleted
        return share_relations(
            tuple((name, TupleCounts(w.inserted, w.updated, w.deleted)) for name, w in sorted(total.items()))
        )


def parse_commit_marker(line: str) -> tuple[int, Lsn, TokenMessage] | None:
    """Return the transaction ID, LSN and contents of a proxy's commit token, if the record is one."""
    match = _MESSAGE.match(line)
    if match is None or match["non"]:
        return None
    marker = TokenMessage.from_text(_decode_payload(match["bytes"]))
    return None if marker is None else (int(match["xid"]), Lsn.parse(match["lsn"]), marker)


def parse_application_token(line: str) -> tuple[int | None, str] | None:
    """Return the transaction ID (None if non-transactional) and text of an application token, if the record is one."""
    match = _MESSAGE.match(line)
    if match is None:
        return None
    text = _decode_payload(match["bytes"])
    if not is_app_token(text) or TokenMessage.from_text(text) is not None:
        return None
    return (None if match["non"] else int(match["xid"])), text


def _decode_payload(digits: str) -> str:
    return bytes.fromhex(digits).decode(errors="replace")


def _parse_subxids(desc: str) -> tuple[int, ...]:
    match = _SUBXIDS.search(desc)
    return tuple(int(x) for x in match[1].split()) if match else ()


def _precedes(xid: int, other: int) -> bool:
    return (xid - other) % _XID_MODULUS >= _XID_MODULUS // 2


def _advance(bound: int | None, xid: int) -> int | None:
    """Return an exclusive upper bound that also covers ``xid``, unless that is invalid."""
    candidate = (xid + 1) % _XID_MODULUS
    return candidate if xid != 0 and (bound is None or _precedes(bound, candidate)) else bound
