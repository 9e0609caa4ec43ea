"""The salvage of rows from a model of the copy, which shows each row version during a range of LSNs."""

import asyncio
import contextlib
import json
import os
import re
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import psycopg
import pytest

from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.cluster_state import Member
from holdfast.core.model.errors import HostEnvironmentError, PostgresError
from holdfast.core.model.lost_transactions import LostTransaction, LostTransactionReport, SalvageResult, TupleCounts
from holdfast.core.model.lsn import Lsn
from holdfast.features.incident.lost import files
from holdfast.features.incident.lost.salvage import run, tables
from holdfast.features.incident.lost.salvage.spool import Image, Spool
from holdfast.features.incident.lost.types import TableDefinition
from holdfast.postgres.wal.heap_records import UNKNOWN_OFFSET, RowWrite, TupleLocation
from holdfast.postgres.wal.waldump import DivergentWalParser
from tests.support.agent.context import SIMULATED_TIME, fake, returning
from tests.support.postgres.files import build_control
from tests.support.simulated_time import in_simulated_time

TABLE, DROPPED, CATALOG, CLOSED = "1663/5/20000", "1663/5/20001", "1663/5/1259", "1663/6/20000"
END = Lsn(900)
Write = tuple[int | None, int | None]
"""The old and the new offset of a row, whose value is its offset."""


@dataclass
class Copy:
    """An `IsolatedCopy` with the table ``app.public.t``. Its WAL diverges at 50 and has commits at 100, 200, ..."""

    directory: Path
    control: dict[str, int] = field(default_factory=dict)
    locks: list[Lsn] = field(default_factory=list)
    login: str | None = None
    runs_user_code: bool = False
    errors: dict[str, Exception] = field(default_factory=dict)
    """The result of a COPY by role."""
    versions: dict[int, tuple[int, int, int]] = field(default_factory=dict)
    """By offset: xmin, and the LSNs of the records between which it is visible."""
    start_s: float = 0
    lsn: int = 0

    def __post_init__(self) -> None:
        self.transactions: list[LostTransaction] = []
        self.writes: list[RowWrite] = []
        self.fractions: list[float | None] = []
        self.close = self.kill = self.promote = returning(lambda: None)
        self.list_pids = self.read_progress = list

    def commit(self, *writes: Write, relation: str = TABLE, **changes: Any) -> None:
        xid = len(self.transactions) + 1
        lost = LostTransaction(xid, Lsn(100 * xid), "then", relations={relation: TupleCounts(1)})
        self.transactions.append(replace(lost, **changes))
        for old, new in writes:
            locations = (None if offset is None else TupleLocation(relation, 3, offset) for offset in (old, new))
            self.writes.append(RowWrite(xid, *locations))
            ended_lsn = END if "prepared_gid" in changes else lost.lsn
            if old is not None:
                self.versions[old] = (*self.versions.get(old, (99, 0, 0))[:2], ended_lsn)
            if new:
                self.versions[new] = (xid, ended_lsn, 9999)

    async def salvage(self) -> SalvageResult:
        report = LostTransactionReport(
            Member("n1", "00000001"), 2, 1, Lsn(50), END, str(self.directory), tuple(self.transactions)
        )
        wal = DivergentWalParser(Lsn(50), lock_lsns=self.locks, sequences={"1663/5/7", "1663/5/8", DROPPED})
        wal.next_record = {t.lsn: Lsn(t.lsn + 10) for t in self.transactions}
        wal.previous_record = {t.lsn: Lsn(t.lsn - 10) for t in self.transactions}
        spool = Spool(self.directory)
        spool.add_writes(self.writes)
        instance = fake(node="n1", timeouts=Timeouts())
        control = build_control(**self.control)
        job = run.SalvageJob(instance, report, wal, spool, control, None, lambda _, done: self.fractions.append(done))
        result = (await job.run()).salvage
        assert result is not None
        return result

    def read(self, kind: str) -> list[Any]:
        records = map(json.loads, (self.directory / "changes.jsonl").read_text().splitlines())
        return [record[kind] for record in records if kind in record]

    def list_rows(self) -> str:
        """Return the changes in a form such as ``insert:>1 update:1>2``."""
        rows = [json.loads(line) for path in self.directory.glob("rows/*") for line in path.read_text().splitlines()]
        return " ".join(
            f"{r['change']}:{(r['before'] or {}).get('v', '')}>{(r['after'] or {}).get('v', '')}" for r in rows
        )

    async def create(self, limit: Lsn, *, may_share: bool) -> None:
        self.lsn = self.first_lsn = limit
        self.may_share = may_share

    async def start(self) -> None:
        await asyncio.sleep(self.start_s)

    async def replay_to(self, limit: Lsn, past_lsn: Lsn) -> None:
        assert past_lsn < limit
        await asyncio.sleep(3.25)
        self.lsn = max(self.lsn, limit)

    async def connect(self, database: str, user: str = "postgres") -> Any:
        @contextlib.asynccontextmanager
        async def copy(statement: bytes) -> AsyncIterator[Any]:
            if user in self.errors:
                raise self.errors[user]
            lines = self._select(statement.decode())
            yield fake(read=returning(lambda: next(lines, b"")))

        def execute(query: str | bytes, parameters: tuple[int, ...] = ()) -> Any:
            rows = self._answer(query, parameters[-1] if parameters else None)
            return fake(fetchall=returning(lambda: rows), fetchone=returning(lambda: next(iter(rows), None)))

        def begin(force_rollback: bool) -> contextlib.nullcontext[None]:
            assert force_rollback
            return contextlib.nullcontext()

        return fake(execute=returning(execute), cursor=lambda: fake(copy=copy), transaction=begin)

    def _select(self, statement: str) -> Iterator[bytes]:
        is_block = "ctid >= '(3,0)' AND ctid < '(4,0)'" in statement
        for offset, (xmin, since, until) in sorted(self.versions.items()):
            if since < self.lsn <= until and (is_block or f'"(3,{offset})"' in statement):
                yield f"(3,{offset})\t{xmin}\t{offset}\n".encode()

    def _answer(self, query: str | bytes, filenode: int | None) -> list[Any]:
        if query == b"COMMIT PREPARED 'g'":
            self.lsn = END + 1
            return []
        relations: dict[int | None, list[Any]] = {
            20000: [(1, 9, "public", "t1", "public", "t", True)],
            1259: [(2, 9, "pg_catalog", "pg_class", "pg_catalog", "pg_class", False)],
            **{number: [(number, 9, "public", "s", "public", "s", False)] for number in (7, 8)},
        }
        answers: dict[str | bytes, list[Any]] = {
            tables._DATABASES_QUERY: [("5", "app")],
            tables._TABLE_QUERY: relations.get(filenode, []),
            tables._COLUMNS_QUERY: [("v", "text")],
            tables._TRIGGERS_QUERY: [("audit",)],
            tables._SEQUENCE_QUERY: [("public", "s", 42 if filenode == 7 else None)],
            tables._USER_CODE_QUERY: [("public", "t1", self.runs_user_code)],
            tables._LOGIN_ROLE_QUERY: [(self.login,)] if self.login else [],
            "SELECT system_identifier FROM pg_control_system()": [(77,)],
            "SELECT gid, database FROM pg_prepared_xacts": [("g", "app")],
        }
        return answers[query]


@pytest.fixture
def copy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Copy:
    model = Copy(tmp_path)
    call_at_once = returning(lambda function, *arguments: function(*arguments))
    monkeypatch.setattr(os, "fsync", lambda descriptor: None)
    monkeypatch.setattr(asyncio, "to_thread", call_at_once)
    monkeypatch.setattr(run, "run_in_thread", call_at_once)
    monkeypatch.setattr(run, "time", SIMULATED_TIME)
    monkeypatch.setattr(run, "IsolatedCopy", lambda *arguments: model)
    monkeypatch.setattr(run, "is_crashed_primary", returning(lambda instance: True))
    return model


def list_numbers(result: SalvageResult) -> list[list[int]]:
    return [[int(number) for number in re.findall(r"\d+", note)] for note in result.notes]


@in_simulated_time
async def test_rows_are_stored_with_their_table_and_sequences(copy: Copy) -> None:
    await asyncio.sleep(5)
    copy.commit((None, 1))
    copy.commit((1, 2), (3, None))
    result = await copy.salvage()
    assert copy.list_rows() == "insert:>1 update:1>2 delete:3>"
    assert (result.is_complete, result.rows, result.duration_ms, copy.may_share) == (True, 3, 6500, True)
    assert copy.fractions == [None, None, 0, 0, 4 / 7]
    assert {
        json.loads(line)["partition"]
        for line in (copy.directory / result.files["app.public.t"]).read_text().splitlines()
    } == {"public.t1"}
    assert copy.read("origin") == [{"system_identifier": 77, "first_new_xid": None}]
    assert copy.read("sequence") == [{"database": "app", "schema": "public", "name": "s", "last_value": 42}]
    assert [(t["name"], t["columns"], t["triggers"]) for t in copy.read("table")] == [("t", {"v": "text"}, ["audit"])]
    assert [(t["database"], t["is_complete"], t["table_xmins"]) for t in copy.read("transaction")] == [
        ("app", True, [9])
    ] * 2


@pytest.mark.parametrize(
    ("control", "locks", "first_lsn", "rows"),
    [
        ({"checkpoint": 49}, [], 50, "update:1>2 update:3>4"),
        ({"checkpoint": 50}, [], 100, "update:1>2 update:3>4"),
        ({"min_recovery_lsn": 99}, [100], 100, "update:1>2 update:3>4"),
        ({"checkpoint": 99, "redo": 70}, [69], 100, "update:1>2 update:3>4"),
        ({"checkpoint": 99, "redo": 70}, [70], 110, "update:>2 update:3>4"),
        ({"checkpoint": 100}, [], 110, "update:>2 update:3>4"),
        ({"checkpoint": 110}, [], 200, "update:>2 update:3>4"),
        ({"checkpoint": 210}, [], END, "update:>2 update:>4"),
    ],
)
@in_simulated_time
async def test_old_rows_are_read_from_the_first_consistent_lsn(
    copy: Copy, control: dict[str, int], locks: list[Lsn], first_lsn: int, rows: str
) -> None:
    copy.control = control
    copy.locks = locks
    copy.commit((1, 2))
    copy.commit((3, 4))
    result = await copy.salvage()
    assert (copy.first_lsn, copy.list_rows(), result.incomplete_rows) == (first_lsn, rows, rows.count(":>"))
    assert result.is_complete == (":>" not in rows)


@in_simulated_time
async def test_pruned_rows_are_read_again_before_each_commit(copy: Copy) -> None:
    for old in (1, 3, 5, 7):
        copy.commit((old, old + 1))
    copy.versions |= {3: (99, 150, 200), 5: (99, 0, 0), 7: (99, 350, 400)}
    await copy.salvage()
    assert copy.list_rows() == "update:1>2 update:3>4 update:>6 update:7>8"


@in_simulated_time
async def test_first_readable_version_replaces_an_unread_insert(copy: Copy) -> None:
    copy.control = {"checkpoint": 500}
    for write in ((None, 1), (1, 2), (None, 3), (3, None)):
        copy.commit(write)
    await copy.salvage()
    assert copy.list_rows() == "insert:> insert:>2 insert:>"
    assert [t["follows_unread_insert"] for t in copy.read("transaction")] == [False, True, False, True]


@pytest.mark.parametrize(
    ("inserted", "deleted", "rows", "notes"),
    [(2, [], "insert:>1 insert:>2", []), (4, [], None, ["after 2"]), (3, [8], None, []), (2, [8], None, ["before 1"])],
)
@in_simulated_time
async def test_inserts_at_unknown_offsets_are_matched_by_number(
    copy: Copy, inserted: int, deleted: list[int], rows: str | None, notes: list[str]
) -> None:
    copy.commit(*[(None, UNKNOWN_OFFSET)] * inserted, *((offset, None) for offset in deleted))
    copy.versions = {1: (1, 100, 9999), 2: (1, 100, 9999), 3: (99, 0, 9999)}
    result = await copy.salvage()
    assert rows in (None, copy.list_rows())
    assert [" ".join(re.findall(r"before|after|\d+", note)) for note in result.notes] == notes
    assert copy.read("transaction")[0]["is_complete"] == (not notes)


@pytest.mark.parametrize(
    ("relation", "has_ddl", "checkpoint", "is_complete", "numbers"),
    [
        (DROPPED, True, 0, True, []),
        (DROPPED, False, 0, False, []),
        (DROPPED, True, 500, False, [[1663, 5, 20001, 1]]),
        ("1664/0/99", False, 500, False, []),
        (CLOSED, False, 0, False, [[6]]),
    ],
)
@in_simulated_time
async def test_only_own_ddl_explains_a_relation_that_is_not_found(
    copy: Copy, relation: str, has_ddl: bool, checkpoint: int, is_complete: bool, numbers: list[list[int]]
) -> None:
    copy.control = {"checkpoint": checkpoint}
    copy.commit((None, 1), relation=relation)
    copy.writes += [RowWrite(1, None, TupleLocation(key, 3, 1)) for key in [CATALOG] * has_ddl + [TABLE]]
    assert list_numbers(await copy.salvage()) == numbers
    (salvaged,) = copy.read("transaction")
    assert (salvaged["is_complete"], salvaged["catalogs"]) == (is_complete, ["pg_catalog.pg_class"] * has_ddl)
    assert copy.list_rows() == "insert:>1"


@in_simulated_time
async def test_prepared_and_partial_transactions_are_salvaged(copy: Copy) -> None:
    copy.commit((1, 2), prepared_gid="g")
    copy.commit((None, 3), is_partial=True)
    copy.commit((None, 4), is_partial=True)
    assert list_numbers(await copy.salvage()) == [[2, 2]]
    assert (copy.list_rows(), copy.may_share) == ("insert:>3 insert:>4 update:1>2", False)


@pytest.mark.parametrize(
    ("login", "runs_user_code", "errors", "rows", "note"),
    [
        ("owner", True, {"postgres": AssertionError()}, "insert:>1", None),
        ("owner", False, {"owner": psycopg.Error("denied")}, "insert:>1", None),
        ("owner", True, {"owner": psycopg.Error("denied")}, "insert:>", "as role owner: denied"),
        ("owner", False, {"owner": psycopg.errors.LockNotAvailable()}, "insert:>", "after image"),
        (None, True, {}, "insert:>", "app.public.t1"),
        *((None, False, {"postgres": kind("why")}, "", "why") for kind in (psycopg.Error, PostgresError, OSError)),
        (None, False, {"postgres": HostEnvironmentError("why")}, "", "/pg_wal"),
    ],
)
@in_simulated_time
async def test_superuser_runs_no_user_code_and_failures_become_notes(
    copy: Copy, login: str | None, runs_user_code: bool, errors: dict[str, Exception], rows: str, note: str | None
) -> None:
    copy.login = login
    copy.runs_user_code = runs_user_code
    copy.errors = errors
    copy.commit((None, 1))
    result = await copy.salvage()
    assert (copy.list_rows(), result.is_complete) == (rows, note is None)
    assert note is None or note in result.notes[-1]


@in_simulated_time
async def test_salvage_without_progress_ends_after_its_timeout(copy: Copy) -> None:
    copy.start_s = 999
    copy.commit((None, 1))
    result = await copy.salvage()
    assert "salvage_timeout_ms" in result.notes[0]
    assert 60_000 <= result.duration_ms <= 63_000


@in_simulated_time
async def test_rows_that_cannot_be_written_are_not_counted(copy: Copy, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(files, "get_free_bytes", lambda directory: 0)
    copy.commit((None, 1))
    result = await copy.salvage()
    assert (result.is_complete, result.rows, result.files, result.changes) == (False, 0, {}, None)


@pytest.mark.parametrize("hides_messages", [False, True])
def test_server_message_is_hidden_if_rows_are_encrypted(hides_messages: bool) -> None:
    reader = tables.TupleReader(fake(), hides_messages)
    assert ("value" in reader.describe_error(psycopg.errors.DivisionByZero("value"))) != hides_messages
    assert "closed" in reader.describe_error(psycopg.OperationalError("closed"))


def test_values_are_parsed_from_the_text_format_of_copy() -> None:
    table = TableDefinition("app", "public", "t", tuple((name, "text") for name in "abcd"))
    values = tables.TupleReader(fake(), False, [table]).parse(Image(0, b"(1,1)\t7\t\\N\t\\\\N\tx\\ty\\n\t\n"))
    assert values == {"a": None, "b": "\\N", "c": "x\ty\n", "d": ""}
