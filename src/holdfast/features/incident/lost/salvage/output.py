"""Writing of the row files and the change file, one row at a time.

The change file is in JSON Lines format and in commit order. A row is ``[xid, table index, xmin, before, after]``.
Objects describe the ``origin``, each ``table`` before its first row, each ``transaction`` after its last row, and each
``sequence``. A transaction without its object is incomplete.
"""

import json
import shutil
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import asdict, replace
from hashlib import blake2b
from pathlib import Path
from urllib.parse import quote

from holdfast.core.model.lost_transactions import LostTransaction, LostTransactionReport, SalvageResult
from holdfast.features.incident.lost.files import PartWriter
from holdfast.features.incident.lost.types import CHANGES_FILE, RowChange, SalvagedTransaction, TableDefinition
from holdfast.system.storage.encryption import Encryptor

PART_BYTES = 1024 * 1024
_ROWS_DIR = "rows"
_MAX_NAME_BYTES = 200


class SalvageOutput:
    """Files of one salvage. The methods that write block, and raise `HostEnvironmentError` or `OSError`."""

    def __init__(self, report: LostTransactionReport, encryptor: Encryptor | None) -> None:
        self.missing: Counter[str] = Counter()
        """Number of rows by description of the image that they lack."""
        self._report = report
        self._recipients = () if encryptor is None else encryptor.recipients
        self._writer = PartWriter(Path(report.evidence_dir), encryptor)
        self._changes = CHANGES_FILE + self._writer.suffix
        self._files: dict[str, str] = {}
        self._tables: dict[TableDefinition, int] = {}
        self._rows = 0
        self._stored_rows = 0
        self._stored_incomplete_rows = 0

    def create(self) -> None:
        """Remove the files of an earlier attempt."""
        directory = Path(self._report.evidence_dir)
        shutil.rmtree(directory / _ROWS_DIR, ignore_errors=True)
        for path in directory.glob(f"{CHANGES_FILE}*"):
            path.unlink()
        (directory / _ROWS_DIR).mkdir(mode=0o700)

    def write_origin(self, system_identifier: int, first_new_xid: int | None) -> None:
        self._add({"origin": {"system_identifier": system_identifier, "first_new_xid": first_new_xid}})

    def write_sequence(self, database: str, schema: str, name: str, last_value: int) -> None:
        self._add({"sequence": {"database": database, "schema": schema, "name": name, "last_value": last_value}})

    def write_transaction(
        self, lost: LostTransaction, changes: Iterator[RowChange], salvaged: SalvagedTransaction
    ) -> None:
        """Write the rows, and then ``salvaged``, which ``changes`` may update until it is exhausted."""
        indexes: dict[TableDefinition, int] = {}
        for change in self._write_rows(lost, changes):
            if change.missing_image is None:
                if change.table not in indexes:
                    indexes[change.table] = self._add_table(change.table)
                self._add([lost.xid, indexes[change.table], change.before_xmin, change.before, change.after])
            else:
                salvaged.is_complete = False
            if self._writer.buffered_bytes >= PART_BYTES:
                self._flush()
        salvaged.table_xmins = sorted({table.xmin for table in indexes})
        self._add({"xid": lost.xid, "transaction": asdict(salvaged)})

    def finish(self) -> None:
        """Make the files durable."""
        try:
            self._flush()
        finally:
            self._writer.sync()

    def build_result(self, notes: Sequence[str], duration_ms: int) -> SalvageResult:
        """Describe what has reached the files."""
        sizes_bytes = self._writer.sizes_bytes
        return SalvageResult(
            is_complete=not notes,
            rows=self._stored_rows,
            files={table: name for table, name in sorted(self._files.items()) if name in sizes_bytes},
            notes=tuple(notes),
            duration_ms=duration_ms,
            incomplete_rows=self._stored_incomplete_rows,
            changes=self._changes if self._changes in sizes_bytes else None,
            sizes_bytes=sizes_bytes,
            encrypted_to=self._recipients,
        )

    def _add(self, record: object) -> None:
        self._writer.add(self._changes, json.dumps(record) + "\n")

    def _add_table(self, table: TableDefinition) -> int:
        """Return the index of a table, which its partitions share."""
        root = replace(table, partition=None, xmin=0)
        if root not in self._tables:
            self._tables[root] = len(self._tables)
            name = {"database": root.database, "schema": root.schema, "name": root.name}
            self._add({"table": {**name, "columns": dict(root.columns), "triggers": root.triggers}})
        return self._tables[root]

    def _flush(self) -> None:
        self._writer.flush()
        self._stored_rows = self._rows
        self._stored_incomplete_rows = self.missing.total()

    def _write_rows(self, lost: LostTransaction, changes: Iterator[RowChange]) -> Iterator[RowChange]:
        """Add each change to its table's file, and then yield it."""
        for change in changes:
            table = change.table.full_name
            if table not in self._files:
                self._files[table] = f"{_ROWS_DIR}/{_build_file_name(change.table)}{self._writer.suffix}"
            if change.missing_image is not None:
                self.missing[f"{table}: {change.missing_image} image of {change.kind}"] += 1
            line = {
                "xid": lost.xid,
                "committed_at": lost.committed_at,
                "prepared_gid": lost.prepared_gid,
                "change": change.kind,
                "partition": change.table.partition,
                "before": change.before,
                "after": change.after,
            }
            self._writer.add(self._files[table], json.dumps(line) + "\n")
            self._rows += 1
            yield change


def _build_file_name(table: TableDefinition) -> str:
    name = ".".join(quote(part, safe="").replace(".", "%2E") for part in (table.database, table.schema, table.name))
    if len(name) > _MAX_NAME_BYTES:
        name = f"{name[:_MAX_NAME_BYTES]}-{blake2b(name.encode(), digest_size=8).hexdigest()}"
    return f"{name}.jsonl"
