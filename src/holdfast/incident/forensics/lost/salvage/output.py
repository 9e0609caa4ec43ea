"""Writing of the row files and the recovery script, one row at a time."""

from __future__ import annotations

import json
import shutil
from collections import Counter
from collections.abc import Iterator, Sequence
from hashlib import blake2b
from itertools import chain, islice
from pathlib import Path
from urllib.parse import quote

from holdfast.core.model.lost_transactions import RECOVERY_SCRIPT, LostTransaction, LostTransactionReport, SalvageResult
from holdfast.core.model.quoting import format_comment
from holdfast.incident.forensics.lost.files import PartWriter
from holdfast.incident.forensics.lost.salvage import script
from holdfast.incident.forensics.lost.salvage.preamble import build_preamble
from holdfast.incident.forensics.lost.types import RowChange, TableDefinition
from holdfast.postgres.session import DATABASE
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
        self._script = RECOVERY_SCRIPT + self._writer.suffix
        self._files: dict[str, str] = {}
        self._database: str | None = None
        self._rows = 0
        self._stored_rows = 0
        self._stored_incomplete_rows = 0

    def create(self) -> None:
        """Begin the script, and remove the files of an earlier attempt."""
        directory = Path(self._report.evidence_dir)
        shutil.rmtree(directory / _ROWS_DIR, ignore_errors=True)
        for path in directory.glob(f"{RECOVERY_SCRIPT}*"):
            path.unlink()
        (directory / _ROWS_DIR).mkdir(mode=0o700)
        self._writer.add(self._script, script.build_header(self._report))

    def write_transaction(self, lost: LostTransaction, changes: Iterator[RowChange], catalogs: set[str]) -> None:
        first = list(islice(changes, 1))
        database = first[0].table.database if first else self._database or DATABASE
        if database != self._database:
            self._database = database
            self._writer.add(self._script, build_preamble(database))
        notes = [f"this transaction also changed {', '.join(sorted(catalogs))}"] if catalogs else []
        written = self._write_rows(lost, chain(first, changes))
        for line in script.build_transaction(lost, written, notes, has_ddl=bool(catalogs)):
            self._writer.add(self._script, f"{line}\n")
            if self._writer.buffered_bytes >= PART_BYTES:
                self._flush()

    def finish(self, notes: Sequence[str]) -> None:
        """End the script with the reasons why it is incomplete, and make the files durable."""
        for note in notes:
            self._writer.add(self._script, format_comment(f"incomplete: {note}") + "\n")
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
            script=self._script if self._script in sizes_bytes else None,
            sizes_bytes=sizes_bytes,
            encrypted_to=self._recipients,
        )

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
