"""Reports of the transactions in divergent WAL, which the new primary does not have."""

import calendar
import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import Any, Self

from pydantic import ValidationError

from holdfast.core.model.client_identity import ClientIdentity
from holdfast.core.model.client_response import ClientResponse
from holdfast.core.model.cluster_state import Member
from holdfast.core.model.errors import StoredStateError
from holdfast.core.model.json_record import JsonRecord, get_adapter
from holdfast.core.model.lsn import Lsn

STATISTICS_CATALOGS = ("pg_catalog.pg_statistic", "pg_catalog.pg_statistic_ext_data")
_STATISTICS_RELATIONS = (*STATISTICS_CATALOGS, "pg_toast.pg_toast_2619", "pg_toast.pg_toast_3429")
"""The catalogs that ANALYZE writes and their TOAST tables, which are named after the catalogs' fixed OIDs."""
_COMMIT_TIMESTAMP = re.compile(r"\A(\d+)-(\d\d)-(\d\d) (\d\d):(\d\d):(\d\d)(\.\d+)? UTC\Z")
INTERNAL_SCHEMA = "postgres.holdfast."
"""Prefix of Holdfast's own relations. Their heartbeat rows are lost at every divergence and are not reported."""


@dataclass(frozen=True, slots=True)
class TupleCounts:
    """Tuples that a transaction wrote in one relation."""

    inserted: int = 0
    updated: int = 0
    deleted: int = 0


@dataclass(frozen=True, slots=True)
class LostTransaction:
    """A transaction whose COMMIT or PREPARE record follows the divergence point.

    ``in_doubt_gid`` is set if it was prepared before that point, so the new primary may still hold it. ``is_partial``
    means that it may have written before the WAL that was read. ``client`` is known with commit tracking.
    ``committed_at`` is UTC. ``relations`` includes subtransactions and is keyed by ``database.schema.relation``, or by
    ``tablespace/database/filenode`` if the name is unknown.
    """

    xid: int
    lsn: Lsn
    committed_at: str
    subxids: tuple[int, ...] = ()
    prepared_gid: str | None = None
    relations: Mapping[str, TupleCounts] = field(default_factory=dict)
    in_doubt_gid: str | None = None
    is_partial: bool = False
    client: ClientIdentity | None = None
    tokens: tuple[str, ...] = ()
    timeline: int | None = None
    """Timeline of the COMMIT or PREPARE record; None stands for that of the report."""
    commit_token: str | None = None
    """The proxy's token, with commit tracking. ``tokens`` are those of the application."""
    client_response: ClientResponse = ClientResponse.NOT_RECORDED
    """Derived from the event log whenever a command reads the report. A node stores only the default."""

    @property
    def is_internal(self) -> bool:
        """True if it wrote no tuples, only Holdfast's own, or only planner statistics, as autovacuum does."""
        if all(name.partition(".")[2] in _STATISTICS_RELATIONS for name in self.relations):
            return not self.is_partial
        return all(name.startswith(INTERNAL_SCHEMA) for name in self.relations)


@dataclass(frozen=True, slots=True)
class SalvageResult:
    """Result of extracting the lost rows.

    ``files`` maps tables to files in the evidence directory. If a before or after image could not be read,
    ``is_complete`` is false and ``notes`` explain why.
    """

    is_complete: bool
    rows: int = 0
    files: Mapping[str, str] = field(default_factory=dict)
    notes: tuple[str, ...] = ()
    duration_ms: int = 0
    incomplete_rows: int = 0
    """Number of ``rows`` that lack an image."""
    changes: str | None = None
    """Name of the `CHANGES_FILE`; None if none was written."""
    sizes_bytes: Mapping[str, int] = field(default_factory=dict)
    """Size of each file, by which a reader detects truncation."""
    encrypted_to: tuple[str, ...] = ()
    """The age public keys to which the files are encrypted."""


@dataclass(frozen=True, slots=True)
class LostTransactionReport(JsonRecord):
    """Analysis of one node's divergent WAL, which is copied to ``evidence_dir`` except for ``omitted``.

    Unacknowledged transactions are included, because WAL does not record what a client was told. The WAL ends on
    ``timeline``. It begins on an earlier one if the node's region failed over while it was cut off from the other.
    """

    member: Member
    epoch: int
    timeline: int
    divergence_lsn: Lsn
    end_lsn: Lsn
    evidence_dir: str
    transactions: tuple[LostTransaction, ...]
    omitted: tuple[str, ...] = ()
    read_error: str = ""
    """Reason why the WAL could not be read to its end."""
    salvage: SalvageResult | None = None
    """None if no client transaction was lost or ``postgres.salvage`` is off."""
    next_xid: int | None = None
    """Upper bound (32 bits, exclusive) of the transaction IDs in the WAL; None if it has none."""
    duplicate_count: int = 0
    """Number of transactions that were removed from this copy of the report, because another report has them."""

    def get_timeline(self, transaction: LostTransaction) -> int:
        return transaction.timeline or self.timeline

    def split_by_timeline(self) -> list[LostTransactionReport]:
        """Return one report for the last timeline, and one for each earlier timeline that has a transaction."""
        return [
            replace(self, timeline=n, transactions=tuple(t for t in self.transactions if self.get_timeline(t) == n))
            for n in sorted({self.timeline, *map(self.get_timeline, self.transactions)})
        ]

    @property
    def lost_bytes(self) -> int:
        return max(0, self.end_lsn - self.divergence_lsn)

    @property
    def superseding_epochs(self) -> range:
        """Epochs whose history does not contain this WAL."""
        return range(self.timeline + 1, self.epoch + 1)

    @property
    def client_transactions(self) -> tuple[LostTransaction, ...]:
        return tuple(t for t in self.transactions if not t.is_internal)

    @property
    def possibly_acknowledged(self) -> tuple[LostTransaction, ...]:
        """The client transactions for which no record rules out an acknowledgement."""
        return tuple(t for t in self.client_transactions if not t.client_response.is_unacknowledged)

    def with_relation_names(self, names: Mapping[str, str]) -> LostTransactionReport:
        """Return the report with ``tablespace/database/filenode`` keys replaced by the given names."""

        def rename(transaction: LostTransaction) -> LostTransaction:
            if names.keys().isdisjoint(transaction.relations):
                return transaction
            items = tuple((names.get(key, key), counts) for key, counts in transaction.relations.items())
            return replace(transaction, relations=share_relations(items))

        return replace(self, transactions=tuple(map(rename, self.transactions)))

    def iter_json(self) -> Iterator[bytes]:
        """Yield the JSON text in pieces, with one line per transaction."""
        summary = get_adapter(LostTransactionReport).dump_json(self, exclude={"transactions"})
        yield summary.removesuffix(b"}") + b',"transactions":['
        for number, transaction in enumerate(self.transactions):
            yield (b",\n" if number else b"\n") + get_adapter(LostTransaction).dump_json(transaction)
        yield b"\n]}\n"

    @classmethod
    def from_json(cls, raw: bytes) -> Self:
        """Parse a report; raise `StoredStateError` if it is malformed."""
        report: Self = _parse_json(raw, cls)
        return report


@dataclass(frozen=True, slots=True)
class WalAnalysisFailure:
    """Reason why divergent WAL could not be analyzed."""

    reason: str


@lru_cache(maxsize=1024)
def share_relations(items: tuple[tuple[str, TupleCounts], ...]) -> Mapping[str, TupleCounts]:
    """Return one mapping for equal items. An application has few kinds of transaction, so this saves much memory."""
    return dict(items)


@lru_cache(maxsize=1024)
def share_client(client: ClientIdentity) -> ClientIdentity:
    """Return one object for equal clients."""
    return client


def parse_commit_time_ms(text: str) -> float | None:
    """Convert `LostTransaction.committed_at` to Unix milliseconds; return None if it is malformed."""
    match = _COMMIT_TIMESTAMP.match(text)
    if match is None:
        return None
    return 1000 * (calendar.timegm(tuple(map(int, match.groups()[:6]))) + float(match[7] or 0))


def parse_reports(raw: bytes) -> list[LostTransactionReport]:
    """Parse a JSON array of reports. Raises `StoredStateError`."""
    reports: list[LostTransactionReport] = _parse_json(raw, list[LostTransactionReport])
    return reports


def _parse_json(raw: bytes, kind: type) -> Any:
    """Convert each transaction as soon as it is parsed. A tree of the entire text would take far more memory."""

    def convert(fields: dict[str, Any]) -> object:
        if "committed_at" not in fields:
            return fields
        lost = get_adapter(LostTransaction).validate_python(fields)
        relations = share_relations(tuple(lost.relations.items()))
        return replace(lost, relations=relations, client=lost.client and share_client(lost.client))

    try:
        return get_adapter(kind).validate_python(json.loads(raw, object_hook=convert))
    except ValueError as error:
        reason = error.errors()[0]["msg"] if isinstance(error, ValidationError) else error
        raise StoredStateError(f"the lost transaction report cannot be read: {reason}") from error
