"""Parsing of pg_waldump output into transactions and the tuples that they wrote.

The format depends on the version: `MULTI_INSERT 3 tuples` (14, 15) or `MULTI_INSERT ntuples: 3` (16 and later).
"""

from __future__ import annotations

import re
from collections import defaultdict
from dataclasses import dataclass, field, replace

from holdfast.model.client_identity import ClientIdentity
from holdfast.model.commit_token import MESSAGE_PREFIX, TokenMessage, is_app_token
from holdfast.model.lost_transactions import LostTransaction, TupleCounts
from holdfast.model.lsn import Lsn
from holdfast.postgres.wal.heap_records import PackedWrites, RelationInterner, RowWrite, parse_tuple_locations

MAX_TRACKED_WRITES = 300_000
"""Beyond this number, tuples are only counted."""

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
_SUBXIDS = re.compile(r"subxacts: ([\d ]+)")
_TUPLE_COUNT = re.compile(r"(?:ntuples: )?(\d+)(?: tuples)?")
_MESSAGE = re.compile(
    rf'{RECORD_HEADER_PATTERN}MESSAGE (?P<non>non-)?transactional, prefix "{MESSAGE_PREFIX}"; '
    r"payload \(\d+ bytes\): ?(?P<bytes>[0-9A-F ]*)\Z"
)
_MAX_DEFERRED_TRANSACTIONS, _MAX_DEFERRED_RECORDS = 1000, 50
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
class DivergentWalParser:
    """Collector of the transactions that commit or prepare at or after `divergence_lsn`, including earlier writes."""

    divergence_lsn: Lsn
    committed: list[LostTransaction] = field(default_factory=list)
    next_record: dict[Lsn, Lsn] = field(default_factory=dict)
    """LSN of the record after each commit, if there is one."""
    previous_record: dict[Lsn, Lsn] = field(default_factory=dict)
    """LSN of the record before each commit or prepare."""
    lock_lsns: list[Lsn] = field(default_factory=list)
    """LSNs at which ACCESS EXCLUSIVE locks were taken."""
    overflow_lsn: Lsn | None = None
    """If `MAX_TRACKED_WRITES` was exceeded, the last LSN up to which `get_writes` has every write."""
    next_xid: int | None = None
    """One more than the newest transaction ID in the divergent WAL, regardless of its outcome."""
    first_seen_xid: int | None = None
    """The oldest transaction ID whose writes are known to lie entirely within the WAL that was read."""
    _sequence: int = 0
    _last_lsn: Lsn = _ZERO_LSN
    _tracked_count: int = 0
    _writes: dict[int, PackedWrites] = field(default_factory=dict)
    _names: RelationInterner = field(default_factory=RelationInterner)
    _tuple_counts: dict[int, dict[str, _TupleCounter]] = field(default_factory=lambda: defaultdict(dict))
    _deferred: dict[int, list[tuple[int, str]]] = field(default_factory=dict)
    """Unparsed heap records before the divergence point, with their sequence numbers. Most are never needed."""
    _prepared: dict[int, LostTransaction] = field(default_factory=dict)
    _prepared_before_divergence: dict[int, str] = field(default_factory=dict)
    _clients: dict[int, ClientIdentity] = field(default_factory=dict)
    _tokens: dict[int, list[str]] = field(default_factory=dict)

    def feed(self, line: str) -> None:
        """Process one record of the output. Other text is ignored."""
        match = _RECORD.match(line)
        if match is None:
            return
        xid, desc, lsn = int(match["xid"]), match["desc"], Lsn.parse(match["lsn"])
        self._sequence += 1
        if self.committed and self.committed[-1].lsn not in self.next_record and lsn > self.committed[-1].lsn:
            self.next_record[self.committed[-1].lsn] = lsn
        xid_match = _NEXT_XID.search(desc) if match["rmgr"] in ("Standby", "XLOG") else None
        if lsn >= self.divergence_lsn:
            self._observe_xid(int(xid_match[1] or xid_match[2]) - 1 if xid_match else xid)
            while self._deferred:
                writer, records = self._deferred.popitem()
                for sequence, text in records:
                    self._handle_heap_record(writer, sequence, text)
        if match["rmgr"] == "Standby" and desc.startswith("LOCK "):
            self.lock_lsns.append(lsn)
        if match["rmgr"] in ("Heap", "Heap2"):
            if lsn >= self.divergence_lsn or not self._defer(xid, desc):
                self._handle_heap_record(xid, self._sequence, desc)
        elif self.first_seen_xid is None and xid_match:
            self.first_seen_xid = int(xid_match[1] or xid_match[2])
        elif match["rmgr"] == "Transaction":
            self._handle_transaction_record(xid, lsn, desc)
        elif match["rmgr"] == "LogicalMessage":
            self._handle_message(line)
        self._last_lsn = lsn

    def list_transactions(self) -> tuple[LostTransaction, ...]:
        """Return the divergent commits in WAL order, then the transactions that are still prepared."""
        transactions = (*self.committed, *self._prepared.values())
        return tuple(replace(t, is_partial=self._may_have_begun_earlier(t)) for t in transactions)

    def get_writes(self, transaction: LostTransaction) -> list[RowWrite]:
        """Return the writes of a transaction and its subtransactions, in WAL order."""
        writers = (transaction.xid, *transaction.subxids)
        writes = [write for xid in writers if xid in self._writes for write in self._writes[xid].unpack(xid)]
        return sorted(writes, key=lambda write: write.sequence)

    def _handle_message(self, line: str) -> None:
        if (marker := parse_commit_marker(line)) is not None:
            self._clients[marker[0]] = marker[2].client
        elif (token := parse_application_token(line)) is not None and token[0] is not None:
            self._tokens.setdefault(token[0], []).append(token[1])

    def _observe_xid(self, xid: int) -> None:
        if xid == 0:
            return
        candidate = (xid + 1) % _XID_MODULUS
        if self.next_xid is None or (candidate - self.next_xid) % _XID_MODULUS < _XID_MODULUS // 2:
            self.next_xid = candidate

    def _may_have_begun_earlier(self, transaction: LostTransaction) -> bool:
        return self.first_seen_xid is None or transaction.xid < self.first_seen_xid

    def _defer(self, xid: int, desc: str) -> bool:
        """Keep a heap record unparsed in case its transaction ends before the divergence point, within the limits."""
        count = len(self._deferred.get(xid, ()))
        if len(self._deferred) >= _MAX_DEFERRED_TRANSACTIONS or count >= _MAX_DEFERRED_RECORDS:
            return False
        self._deferred.setdefault(xid, []).append((self._sequence, desc))
        return True

    def _handle_heap_record(self, xid: int, sequence: int, desc: str) -> None:
        relation = _RELATION.search(desc)
        operation, _, rest = desc.partition(" ")
        operation = operation.removesuffix("+INIT")
        count_match = _TUPLE_COUNT.match(rest) if operation == "MULTI_INSERT" else None
        kind = "inserted" if count_match is not None else _KINDS.get(operation)
        if relation is None or kind is None or xid == 0:
            return
        counts = self._tuple_counts[xid].setdefault(relation[1], _TupleCounter())
        setattr(counts, kind, getattr(counts, kind) + (int(count_match[1]) if count_match is not None else 1))
        self._track_writes(xid, sequence, operation, desc)

    def _track_writes(self, xid: int, sequence: int, operation: str, desc: str) -> None:
        if self.overflow_lsn is not None:
            return
        for old, new in parse_tuple_locations(operation, desc):
            if xid not in self._writes:
                self._writes[xid] = PackedWrites(self._names)
            self._writes[xid].append(RowWrite(sequence, xid, old, new))
            self._tracked_count += 1
        if self._tracked_count > MAX_TRACKED_WRITES:
            self.overflow_lsn = self._last_lsn

    def _discard(self, xids: tuple[int, ...]) -> None:
        for xid in xids:
            self._deferred.pop(xid, None)
            self._clients.pop(xid, None)
            self._tokens.pop(xid, None)
            self._tuple_counts.pop(xid, None)
            self._tracked_count -= len(self._writes.pop(xid, ()))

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
        lost = LostTransaction(
            xid, lsn, match["at"], subxids, name, self._sum_tuple_counts(xid, subxids),
            self._prepared_before_divergence.get(xid),
            client=next((self._clients[x] for x in (xid, *subxids) if x in self._clients), None),
            tokens=tuple(token for x in (xid, *subxids) for token in self._tokens.get(x, ())),
        )  # fmt: skip
        self.previous_record[lsn] = self._last_lsn
        if match["kind"] == "PREPARE":
            self._prepared[xid] = lost
        else:
            self.committed.append(lost)

    def _sum_tuple_counts(self, xid: int, subxids: tuple[int, ...]) -> dict[str, TupleCounts]:
        total: dict[str, _TupleCounter] = {}
        for writer in (xid, *subxids):
            for relation, counts in self._tuple_counts.get(writer, {}).items():
                sum_ = total.setdefault(relation, _TupleCounter())
                sum_.inserted += counts.inserted
                sum_.updated += counts.updated
                sum_.deleted += counts.deleted
        return {name: TupleCounts(w.inserted, w.updated, w.deleted) for name, w in sorted(total.items())}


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
    """Decode a hexadecimal payload, which may have been cut off within a byte."""
    return bytes.fromhex(digits[: (len(digits) + 1) // 3 * 3]).decode(errors="replace")


def _parse_subxids(desc: str) -> tuple[int, ...]:
    match = _SUBXIDS.search(desc)
    return tuple(int(x) for x in match[1].split()) if match else ()
