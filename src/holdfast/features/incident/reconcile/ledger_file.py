"""Streaming reader of a ledger file, which is CSV with a header line."""

import csv
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

from holdfast.core.model.errors import ConfigurationError
from holdfast.features.incident.reconcile.matcher import LedgerEntry
from holdfast.system.file_status import is_regular_file

MAX_FIELD_BYTES = 64 * 1024 * 1024
"""Limit for a CSV field or an input line. Anything longer indicates an unclosed quote or the wrong format."""

ReadProgressCallback = Callable[[float | None], None]
"""Callback with the fraction of the ledger read so far, or None if its size is unknown."""


class FileLedger:
    """Ledger file, or standard input if ``path`` is ``-``. ``null`` is the text that represents NULL."""

    def __init__(self, path: str, delimiter: str | None, null: str) -> None:
        self.name = "standard input" if path == "-" else path
        self._path = path
        self._delimiter = delimiter or ("\t" if path.lower().endswith(".tsv") else ",")
        self._null = null
        if len(self._delimiter) != 1 or self._delimiter in '"\r\n':
            raise ConfigurationError(f"--delimiter {delimiter!r}: must be one character, not a double quote or newline")

    def read_entries(self, columns: Sequence[str], progress: ReadProgressCallback) -> Iterator[LedgerEntry]:
        """Yield the entries with the given columns. Raises `ConfigurationError` with the line number."""
        with self._open() as (file, size_bytes):
            yield from self._read_csv(self._read_lines(file, size_bytes, progress), columns)

    @contextmanager
    def _open(self) -> Iterator[tuple[BinaryIO, int | None]]:
        if self._path == "-":
            yield sys.stdin.buffer, None
            return
        try:
            file = Path(self._path).open("rb")  # noqa: SIM115 - closed below
            size_bytes = Path(self._path).stat().st_size if is_regular_file(Path(self._path)) else None
        except OSError as error:
            raise ConfigurationError(f"--ledger {self._path}: could not read file: {error.strerror}") from error
        with file:
            yield file, size_bytes

    def _read_lines(self, file: BinaryIO, size_bytes: int | None, progress: ReadProgressCallback) -> Iterator[str]:
        line_number = done_bytes = 0
        try:
            while raw := file.readline(MAX_FIELD_BYTES + 1):
                line_number += 1
                done_bytes += len(raw)
                if len(raw) > MAX_FIELD_BYTES:
                    raise self._make_error(line_number, f"line is longer than {MAX_FIELD_BYTES:,} bytes")
                yield self._decode(raw.removeprefix(b"\xef\xbb\xbf") if line_number == 1 else raw, line_number)
                progress(done_bytes / size_bytes if size_bytes else None)
        except OSError as error:
            raise self._make_error(line_number + 1, f"could not read file: {error.strerror}") from error

    def _decode(self, raw: bytes, line_number: int) -> str:
        try:
            return raw.decode("utf-8")
        except UnicodeDecodeError as error:
            if line_number == 1 and raw.startswith((b"\xff\xfe", b"\xfe\xff")):
                problem = "file is UTF-16"
            else:
                problem = f"invalid UTF-8 byte 0x{raw[error.start]:02x} at position {error.start + 1}"
            raise self._make_error(
                line_number, f"{problem}. Convert the file to UTF-8 (iconv -f … -t UTF-8)"
            ) from error

    def _make_error(self, line_number: int, problem: str) -> ConfigurationError:
        return ConfigurationError(f"--ledger {self.name}, line {line_number}: {problem}")

    def _read_csv(self, lines: Iterator[str], columns: Sequence[str]) -> Iterator[LedgerEntry]:
        csv.field_size_limit(MAX_FIELD_BYTES)
        reader = csv.reader(lines, delimiter=self._delimiter, strict=True)
        names: list[str] = []
        while True:
            first_line = reader.line_num + 1
            try:
                fields = next(reader)
            except StopIteration:
                break
            except csv.Error as error:
                last = "" if reader.line_num <= first_line else f" (the record continues to line {reader.line_num})"
                raise self._make_error(first_line, f"invalid CSV: {error}{last}") from error
            if not fields:
                continue
            if not names:
                names = fields
                indexes = self._find_column_indexes(names, columns, first_line)
                continue
            if len(fields) != len(names):
                raise self._make_error(first_line, f"found {len(fields)} fields, but the header has {len(names)}")
            values = {column: None if fields[i] == self._null else fields[i] for column, i in indexes.items()}
            yield LedgerEntry(f"line {first_line}", values)
        if not names:
            raise self._make_error(1, "file is empty. The first line must name the columns")

    def _find_column_indexes(self, names: Sequence[str], columns: Sequence[str], line_number: int) -> dict[str, int]:
        for column in columns:
            if names.count(column) != 1:
                problem = "duplicate column" if column in names else "missing column"
                hint = f" (check the delimiter, currently {self._delimiter!r})" if len(names) == 1 else ""
                raise self._make_error(line_number, f"{problem} {column!r}; available: {_format_names(names)}{hint}")
        return {column: names.index(column) for column in columns}


def _format_names(names: Sequence[str]) -> str:
    shown = ", ".join(repr(name) for name in names[:30])
    return f"{shown} and {len(names) - 30} more" if len(names) > 30 else shown or "none"
