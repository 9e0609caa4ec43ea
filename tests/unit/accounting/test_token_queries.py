"""Scans of WAL segments for tokens, with segments that hold the text of their records."""

import re
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from holdfast.accounting import token_queries
from holdfast.accounting.application_token_rules import AppTokenScan
from holdfast.accounting.commit_token_rules import TokenScan, WalRange
from holdfast.accounting.token_queries import find_application_token, find_tokens
from holdfast.core.model.client_identity import ClientIdentity
from holdfast.core.model.commit_token import TokenMessage
from holdfast.core.model.errors import PostgresError
from holdfast.core.model.lsn import Lsn

MB = 1024 * 1024
"""The segment size."""


def format_record(rmgr: str, lsn: int, xid: int, description: str) -> str:
    return f"rmgr: {rmgr} len (rec/tot): 60/60, tx: {xid}, lsn: {Lsn(lsn)}, prev 0/0, desc: {description}"


def message(lsn: int, xid: int, text: str, kind: str = "transactional") -> str:
    payload = f"payload ({len(text)} bytes): {text.encode().hex(' ').upper()}"
    return format_record("LogicalMessage", lsn, xid, f'MESSAGE {kind}, prefix "holdfast"; {payload}')


def token(lsn: int, xid: int, text: str) -> str:
    return message(lsn, xid, TokenMessage(text, ClientIdentity("shop", "app")).to_text())


def end(lsn: int, xid: int, kind: str = "COMMIT", rest: str = "") -> str:
    return format_record("Transaction", lsn, xid, f"{kind} 2026-11-21 11:06:53.023305 UTC{rest}")


async def dump(installation: None, user: None, arguments: list[str], take: Callable[[str], None]) -> tuple[int, str]:
    """Imitate pg_waldump, which fails for an empty range and for a missing segment."""
    rmgr, _, directory, _, start_text, _, end_text, first, last = arguments
    start_lsn, end_lsn = Lsn.parse(start_text), Lsn.parse(end_text)
    paths = [Path(directory, f"{number:024X}") for number in range(int(first, 16), int(last, 16) + 1)]
    if start_lsn >= end_lsn or not all(map(Path.exists, paths)):
        return 1, "could not find a valid record"
    for line in (line for path in paths for line in path.read_text().splitlines()):
        if (record := re.match(r"rmgr: (\w+) .* lsn: (\S+),", line)) is None:
            return 1, "invalid record length"
        if rmgr == f"--rmgr={record[1]}" and start_lsn <= Lsn.parse(record[2]) < end_lsn:
            take(line)
    return 0, ""


@pytest.fixture
def instance(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.setattr(token_queries, "run_waldump", dump)
    layout = SimpleNamespace(wal_dir=tmp_path, agent_dir=tmp_path / "agent", owner=None)
    layout.agent_dir.mkdir()
    session = SimpleNamespace(fetch=AsyncMock(return_value=[(MB,)]))
    return SimpleNamespace(layout=layout, get_session=lambda name: session, installation=None, user=None)


def write_segment(instance: Any, name: str, *records: str) -> None:
    """Write the segment that a name such as ``2/5.partial`` abbreviates."""
    timeline, _, rest = name.partition("/")
    (instance.layout.wal_dir / f"{timeline:0>8}{'0' * 15}{rest}").write_text("\n".join(records))


@pytest.mark.parametrize(
    ("files", "next_timeline", "start_lsn", "end_lsn", "readable_lsn"),
    [
        ("1/2 1/3 1/4", None, 2 * MB + 8, 4 * MB + 64, 2 * MB + 8),
        ("1/0 1/1", None, 0, MB + 64, 0),
        ("1/1 1/2 1/3", None, 2 * MB, 4 * MB, 2 * MB),
        ("1/2 1/3", None, 3 * MB - 1, 3 * MB + 1, 3 * MB - 1),
        ("1/2 1/4", None, 2 * MB, 4 * MB + 64, 4 * MB),
        ("1/2 1/3", None, 2 * MB, 4 * MB + 64, 4 * MB + 64),
        ("1/3 1/4.partial", 3, 3 * MB, 4 * MB + 64, 3 * MB),
        ("1/3 3/4", 3, 3 * MB, 4 * MB + 1, 3 * MB),
        ("1/2 3/3", 3, 2 * MB, 4 * MB, 2 * MB),
        ("1/3 2/4", 3, 3 * MB, 4 * MB + 64, 4 * MB + 64),
        ("1/3 1/4.partial", None, 3 * MB, 4 * MB + 64, 4 * MB + 64),
        ("3/3 1/3.partial 1/4", 3, 3 * MB, 4 * MB + 64, 4 * MB),
        ("1/4", 3, 4 * MB + 128, 4 * MB + 64, 4 * MB + 128),
    ],
)
async def test_scan_begins_after_the_last_gap_in_the_segments_of_the_timeline(
    instance: Any, files: str, next_timeline: int | None, start_lsn: int, end_lsn: int, readable_lsn: int
) -> None:
    for name in files.split():
        write_segment(instance, name)
    wal_range = WalRange(1, next_timeline, Lsn(start_lsn), Lsn(end_lsn))
    assert await find_tokens(instance, wal_range, ["a"]) == TokenScan(Lsn(readable_lsn), {}, frozenset())
    assert await find_application_token(instance, wal_range, "a") == AppTokenScan(Lsn(readable_lsn))
    assert not list(instance.layout.agent_dir.iterdir())


async def test_commit_token_counts_as_committed_only_with_a_commit_record_in_the_range(instance: Any) -> None:
    names = ("committed", "aborted", "in savepoint", "late", "not wanted")
    tokens = [token(MB + 8 * n, 700 + n, name) for n, name in enumerate(names)]
    write_segment(instance, "1/1", *tokens, message(MB + 64, 705, "forged"), end(MB + 72, 700), end(MB + 80, 704))
    parent = end(2 * MB + 8, 650, rest="; subxacts: 651 702")
    write_segment(instance, "2/2", end(2 * MB, 701, "ABORT"), parent, end(2 * MB + 64, 703))
    scan = await find_tokens(instance, WalRange(1, 2, Lsn(MB), Lsn(2 * MB + 64)), [*names[:-1], "forged"])
    assert scan == TokenScan(Lsn(MB), dict(zip(names[:-1], range(700, 704), strict=True)), {700, 702})


@pytest.mark.parametrize(("text", "xids", "is_nontransactional"), [("a", (7, 9), False), ("b", (8,), True)])
async def test_application_token_is_found_once_per_transaction(
    instance: Any, text: str, xids: tuple[int, ...], is_nontransactional: bool
) -> None:
    records = [message(MB + 8 * n, *record) for n, record in enumerate([(7, "a"), (8, "b"), (9, "a"), (7, "a")])]
    write_segment(instance, "1/1", *records, token(MB + 64, 5, "a"), message(MB + 72, 0, "b", "non-transactional"))
    scan = await find_application_token(instance, WalRange(1, None, Lsn(MB), Lsn(2 * MB)), text)
    assert scan == AppTokenScan(Lsn(MB), xids, is_nontransactional)


async def test_unreadable_wal_is_no_evidence_of_absence(instance: Any) -> None:
    write_segment(instance, "1/1", "garbage")
    with pytest.raises(PostgresError, match="invalid record length"):
        await find_tokens(instance, WalRange(1, None, Lsn(MB), Lsn(2 * MB)), ["a"])
    assert not list(instance.layout.agent_dir.iterdir())
