"""Reading of external ledgers from files and queries."""

from pathlib import Path

import pytest

from holdfast.core.model.errors import ConfigurationError
from holdfast.features.incident.reconcile.ledger_file import FileLedger
from holdfast.features.incident.reconcile.seen_keys import SeenKeys

Entries = list[tuple[str, dict[str, str | None]]]


def read(path: Path, *, delimiter: str | None = None, null: str = "") -> Entries:
    ledger = FileLedger(str(path), delimiter, null)
    progress: list[float | None] = []
    entries = [(e.position, dict(e.values)) for e in ledger.read_entries(["id", "amount"], progress.append)]
    assert progress[-1] == 1.0
    return entries


def test_csv_handles_quoting_delimiters_and_nulls(tmp_path: Path) -> None:
    path = tmp_path / "l.csv"
    path.write_bytes('\ufeffid,more,amount\r\n7,"a\r\nb, ""c""",1.50\r\n\r\n8,,\r\n'.encode())
    assert read(path) == [("line 2", {"id": "7", "amount": "1.50"}), ("line 5", {"id": "8", "amount": None})]
    path.write_text("amount;id\n;7\nNULL;8\n")
    assert read(path, delimiter=";", null="NULL") == [
        ("line 2", {"id": "7", "amount": ""}),
        ("line 3", {"id": "8", "amount": None}),
    ]
    path = tmp_path / "l.tsv"
    path.write_text("id\tamount\n7\t1,5\n")
    assert read(path) == [("line 2", {"id": "7", "amount": "1,5"})]


@pytest.mark.parametrize(
    ("name", "content", "fragments"),
    [
        ("l.csv", b"", ("line 1", "must name the columns")),
        ("l.csv", b"number,amount\n7,1\n", ("line 1", "missing column 'id'", "'number', 'amount'")),
        ("l.csv", b"id;amount\n7;1\n", ("missing column 'id'", "delimiter, currently ','")),
        ("l.csv", b"id,id,amount\n", ("duplicate column 'id'",)),
        ("l.csv", b"id,amount\n7,1\n8\n", ("line 3", "1 fields", "header has 2")),
        ("l.csv", b'id,amount\n7,1\n8,"2\n9,3\n', ("line 3", "invalid CSV", "continues to line 4")),
        ("l.csv", b"id,amount\n7,1\n8,\xe9\n", ("line 3", "0xe9", "UTF-8")),
        ("l.csv", "id,amount\n".encode("utf-16"), ("line 1", "UTF-16")),
    ],
)
def test_malformed_file_error_names_line(tmp_path: Path, name: str, content: bytes, fragments: tuple[str, ...]) -> None:
    path = tmp_path / name
    path.write_bytes(content)
    with pytest.raises(ConfigurationError) as error:
        read(path)
    for fragment in ("--ledger", *fragments):
        assert fragment in str(error.value)


def test_missing_file_and_invalid_delimiter_are_rejected(tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError, match=r"none\.csv: could not read file: No such file"):
        read(tmp_path / "none.csv")
    with pytest.raises(ConfigurationError, match="--delimiter"):
        FileLedger("l.csv", ";;", "")


def test_seen_keys_detects_duplicates() -> None:
    with SeenKeys() as seen:
        assert [seen.check_and_add(key) for key in (("1", "2"), ("12", ""), ("1", "2"), ("1", "2"))] == [
            False,
            False,
            True,
            True,
        ]
