"""Salvaging the rows of lost transactions from an old primary and applying them to the new one."""

import asyncio
import json
import os
import signal
import stat
import tracemalloc
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Literal

import pyrage
import pytest

from holdfast.accounting.lost_reports import drop_duplicate_reports
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.cluster_state import Member
from holdfast.core.model.errors import PostgresError
from holdfast.core.model.lost_transactions import LostTransactionReport, TupleCounts
from holdfast.features.incident.lost import files
from holdfast.features.incident.lost.divergent_wal import read_lost_transaction_reports
from holdfast.features.incident.lost.salvage import isolated_server, output, spool
from holdfast.features.incident.lost.salvage.isolated_server import IsolatedCopy
from holdfast.features.incident.lost.salvage.tables import TupleReader
from holdfast.features.incident.lost.service import report_lost_transactions
from holdfast.features.incident.lost.types import CHANGES_FILE
from holdfast.postgres.instance import Instance
from holdfast.system.storage.encryption import Decryptor, Encryptor
from tests.support.postgres.lab import PARAMETERS, Lab, ignore_progress, new_incarnation
from tests.support.postgres.recovery import restore

pytestmark = pytest.mark.live

SCHEMA = """
CREATE TYPE mood AS ENUM ('fine', 'not so fine');
CREATE TYPE pair AS (a int, b text);
CREATE DOMAIN short AS varchar(20);
CREATE TABLE plain (id int PRIMARY KEY, words text, at timestamptz);
CREATE TABLE "Odd ""Names"" x" ("select" int PRIMARY KEY, "a b" text, "Ü" mood);
CREATE TABLE kinds (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
  twice bigint GENERATED ALWAYS AS (id * 2) STORED, n numeric, f float8, tags text[], doc json, docb jsonb, raw bytea,
  p pair, i inet, r int4range, b bool, c char(8), s short, pt point, iv interval, x xml);
CREATE TABLE keyless (word text, n int);
CREATE TABLE parted (id int, region text, note text, PRIMARY KEY (id, region)) PARTITION BY LIST (region);
CREATE TABLE parted_north PARTITION OF parted FOR VALUES IN ('north');
CREATE TABLE parted_rest PARTITION OF parted DEFAULT;
INSERT INTO plain SELECT i, 'as it was ' || i, now() FROM generate_series(1, 20) i;
INSERT INTO "Odd ""Names"" x" VALUES (1, 'x', 'fine'), (2, NULL, NULL);
INSERT INTO kinds (n, doc, pt, tags, p, x)
  SELECT i / 3.0, '{"a":  1}'::json, point(i, i), ARRAY['a', NULL], (i, 'b'::text)::pair, '<a/>'::xml
  FROM generate_series(1, 5) i;
INSERT INTO keyless VALUES ('twice', 1), ('twice', 1), ('once', 2);
INSERT INTO parted VALUES (1, 'north', 'stays'), (2, 'south', 'stays');
"""
TABLES = ("plain", '"Odd ""Names"" x"', "kinds", "keyless", "parted")
TRANSACTIONS = (
    ["INSERT INTO plain SELECT i, 'it''s new \\ ' || i, NULL FROM generate_series(100, 130) i"],
    ["UPDATE plain SET words = 'first' WHERE id = 1", "DELETE FROM plain WHERE id IN (2, 3)"],
    ["UPDATE plain SET words = 'second' WHERE id = 1"],
    ["UPDATE plain SET words = 'third', id = 1000 WHERE id = 1", "INSERT INTO plain VALUES (1, 'another', 'infinity')"],
    [
        "INSERT INTO plain VALUES (200, 'a', NULL)", "SAVEPOINT s", "UPDATE plain SET words = 'b' WHERE id = 200",
        "RELEASE s", "SAVEPOINT t", "DELETE FROM plain", "ROLLBACK TO t", "INSERT INTO plain VALUES (201, 'c', NULL)",
        "DELETE FROM plain WHERE id = 201",
    ],
    [
        "INSERT INTO plain SELECT 300, string_agg(md5(i::text), '') FROM generate_series(1, 3000) i",
        "UPDATE plain SET words = repeat('wide ', 4000) WHERE id = 10",
    ],
    ["UPDATE plain SET at = '2026-01-01 12:00+02' WHERE id = 300"],
    ["DELETE FROM plain WHERE id = 10"],
    [
        """UPDATE "Odd ""Names"" x" SET "a b" = E'tab\\t\\n\\r\\b\\f\\013\\001\\\\N and ''quotes'' \\\\',
        "Ü" = 'not so fine'""",
        """INSERT INTO "Odd ""Names"" x" VALUES (3, '', NULL)""",
    ],
    [
        """INSERT INTO kinds (n, f, tags, doc, docb, raw, p, i, r, b, c, s, pt, iv, x) VALUES ('NaN', 0.1,
        '{"a,b",NULL,"\\"q\\"",""}', '{"k": [1,  2]}', '{"k": "ü"}', '\\x00ff27', ROW(NULL, 'x"y,z'), '10.0.0.1',
        '[1,5)', true, 'pad', 'short', '(1,2)', '1 mon -3 days 04:05:06.7', '<a b="c">d</a>')""",
        "UPDATE kinds SET n = 7, tags = '{}', p = NULL WHERE id = 2", "DELETE FROM kinds WHERE id = 3",
    ],
    ["UPDATE keyless SET n = 5 WHERE ctid = (SELECT min(ctid) FROM keyless)", "DELETE FROM keyless WHERE n = 2"],
    ["INSERT INTO keyless SELECT 'many', i FROM generate_series(1, 5) i", "SELECT 1 FROM keyless FOR UPDATE"],
    ["INSERT INTO parted VALUES (3, 'north'), (4, 'west')", "UPDATE parted SET region = 'north' WHERE id = 2"],
    ["UPDATE parted SET note = 'moved' WHERE id = 2", "DELETE FROM parted WHERE id = 1"],
)  # fmt: skip


async def content(lab: Lab, node: str) -> dict[str, list[Any]]:
    return {name: await lab.execute(node, f"SELECT t::text FROM {name} t ORDER BY 1") for name in TABLES}


async def lost_pair(lab: Lab, *, prepared: bool) -> tuple[LostTransactionReport, dict[str, list[Any]]]:
    two_phases = {**PARAMETERS, "max_prepared_transactions": "5"}
    lab.settings_of("b", parameters=two_phases)
    old = await lab.primary("a", parameters=two_phases)
    new, _ = await lab.standby("b")
    session = await lab.connect("a")
    await session.execute(SCHEMA.encode())
    await lab.until_equal(old, new)
    await new.stop_streaming()
    for statements in TRANSACTIONS:
        async with session.transaction():
            for statement in statements:
                await session.execute(statement.encode())
    if prepared:
        for statement in (
            "BEGIN",
            "INSERT INTO plain VALUES (400, 'prepared')",
            "UPDATE plain SET words = 'prepared' WHERE id = 12",
            "PREPARE TRANSACTION 'it''s two'",
        ):
            await session.execute(statement.encode())
    expected = await content(lab, "a")
    await lab.replace(old, new)
    lost = await old.rewind(lab.upstream("b"), await old.find_end_of_wal(), ignore_progress)
    assert isinstance(lost, LostTransactionReport)
    return lost, expected


async def test_recovery_script_restores_all_lost_rows(lab: Lab) -> None:
    lost, expected = await lost_pair(lab, prepared=True)
    salvage = lost.salvage
    assert salvage is not None
    assert salvage.notes == ()
    assert salvage.is_complete
    assert lost.read_error == ""
    assert len(lost.client_transactions) == len(TRANSACTIONS) + 1
    run = await restore(lab, "b", lost)
    assert await content(lab, "b") == expected, run.summary
    prepared = lost.client_transactions[-1].xid
    assert "but not committed" in run.outcomes[prepared]
    assert (await restore(lab, "b", lost, included=frozenset({prepared}))).status == 0
    assert await lab.execute("b", "SELECT words FROM plain WHERE id IN (12, 400) ORDER BY id") == [
        ("prepared",),
        ("prepared",),
    ]


# Single-table scenarios

SMALL = "CREATE TABLE t (id int PRIMARY KEY, words text); INSERT INTO t VALUES (1, 'one'), (2, 'two')"
LOSSES = "INSERT INTO t VALUES (3, 'three'); UPDATE t SET words = 'uno' WHERE id = 1; DELETE FROM t WHERE id = 2"
T = "postgres.public.t"


async def lose_transactions(
    lab: Lab,
    *,
    shared: str = SMALL,
    lost: str = LOSSES,
    timeouts: Timeouts | None = None,
    shared_buffers: str = PARAMETERS["shared_buffers"],
    **overrides: Any,
) -> LostTransactionReport:
    """Replicate `shared`, lose `lost` in a failover, and return the report. Semicolons separate statements."""
    two_phases = {**PARAMETERS, "max_prepared_transactions": "5", "shared_buffers": shared_buffers}
    lab.settings_of("b", parameters=two_phases)
    old = await lab.primary("a", parameters=two_phases, timeouts=timeouts, **overrides)
    new, _ = await lab.standby("b")
    session = await lab.connect("a")
    for statement in shared.split(";"):
        await session.execute(statement.encode())
    await lab.until_equal(old, new)
    await new.stop_streaming()
    for statement in lost.split(";"):
        await session.execute(statement.encode())
    await lab.replace(old, new)
    report = await old.rewind(lab.upstream("b"), await old.find_end_of_wal(), ignore_progress)
    assert isinstance(report, LostTransactionReport)
    return report


async def test_script_changes_no_row_that_only_resembles_the_lost_one(lab: Lab) -> None:
    shared = """
        CREATE TABLE shapes (id int PRIMARY KEY, b box, i interval, found regclass DEFAULT 'pg_class');
        INSERT INTO shapes SELECT generate_series(1, 3), '(1,1),(0,0)', '1 mon';
        CREATE TABLE empty (); INSERT INTO empty SELECT FROM generate_series(1, 3);
        CREATE TABLE parted (id int, k int) PARTITION BY LIST (k);
        CREATE TABLE part PARTITION OF parted (PRIMARY KEY (id)) DEFAULT; INSERT INTO parted VALUES (1, 1)"""
    deletes = "".join(f"DELETE FROM shapes WHERE id = {n}; " for n in (1, 2, 3))
    deletes += "DELETE FROM empty WHERE ctid = '(0,1)'; DELETE FROM parted"
    lost = await lose_transactions(lab, shared=shared, lost=deletes)
    await lab.execute("b", "UPDATE shapes SET b = '(9,9),(8,8)' WHERE id = 1")
    await lab.execute("b", "UPDATE shapes SET i = '30 days' WHERE id = 2")
    await restore(lab, "b", lost)
    assert await lab.execute("b", "SELECT id FROM shapes ORDER BY id") == [(1,), (2,)]
    assert await lab.execute("b", "SELECT count(*) FROM empty") == [(2,)]
    assert await lab.execute("b", "TABLE parted") == []


def rows_in(lost: LostTransactionReport) -> list[dict[str, Any]]:
    assert lost.salvage is not None
    file = lost.salvage.files.get(T)
    return [json.loads(s) for s in (Path(lost.evidence_dir) / file).read_text().splitlines()] if file else []


def modes_in(evidence: Path) -> tuple[set[int], set[int]]:
    """Return the permission bits of the directory and of the files that contain rows."""
    files = [evidence / CHANGES_FILE, *(evidence / "rows").iterdir()]
    return {stat.S_IMODE(evidence.stat().st_mode)}, {stat.S_IMODE(path.stat().st_mode) for path in files}


def get_notes(lost: LostTransactionReport) -> str:
    """Return the reasons why the salvage is incomplete."""
    assert lost.salvage is not None
    assert lost.salvage.is_complete is (lost.salvage.notes == ())
    return "; ".join(lost.salvage.notes)


async def test_salvaged_rows_are_exact_and_readable_only_by_owner(lab: Lab) -> None:
    lost = await lose_transactions(lab)
    insert, update, delete = rows_in(lost)
    assert (insert["change"], insert["before"], insert["after"]) == ("insert", None, {"id": "3", "words": "three"})
    assert update["before"] == {"id": "1", "words": "one"}
    assert update["after"] == {"id": "1", "words": "uno"}
    assert (delete["change"], delete["before"], delete["after"]) == ("delete", {"id": "2", "words": "two"}, None)
    assert [r["xid"] for r in (insert, update, delete)] == [t.xid for t in lost.client_transactions]
    assert modes_in(Path(lost.evidence_dir)) == ({0o700}, {0o600})
    assert not list(lab.root.rglob("salvage"))  # the temporary copy was removed


@pytest.mark.skipif(os.geteuid() != 0, reason="file ownership differs only when run as root")
async def test_wal_segments_are_chowned_before_entering_pg_wal(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    """The salvage server polls for the next segment, and panics if it finds one that it cannot read."""
    original_chown = os.chown
    chowned_in_place: list[Path] = []

    def chown(name: str | Path, uid: int, gid: int) -> None:
        path = Path(name)
        if path.parent.name == "pg_wal" and path.suffix != ".history":
            chowned_in_place.append(path)
        original_chown(path, uid, gid)

    monkeypatch.setattr(os, "chown", chown)
    many = "; ".join(f"INSERT INTO t SELECT {i}, repeat('x', 4000000); SELECT pg_switch_wal()" for i in range(10, 13))
    lost = await lose_transactions(lab, lost=many)
    assert get_notes(lost) == ""
    assert chowned_in_place == []


@pytest.mark.parametrize("is_prepared", [False, pytest.param(True, marks=pytest.mark.extended)])
async def test_tables_of_crashed_primary_are_shared_unless_copy_is_promoted(
    lab: Lab, monkeypatch: pytest.MonkeyPatch, is_prepared: bool
) -> None:
    """Replay in the copy then modifies the original's files, which must not affect the rewound node."""
    original_start = isolated_server.IsolatedCopy.start
    link_counts: set[int] = set()

    async def start(copy: isolated_server.IsolatedCopy) -> None:
        link_counts.update(path.stat().st_nlink for path in lab.data_dir("a").glob("base/*/1259"))
        await original_start(copy)

    monkeypatch.setattr(isolated_server.IsolatedCopy, "start", start)
    monkeypatch.setattr(isolated_server, "supports_reflink", lambda source, probe: False)
    monkeypatch.setitem(isolated_server._STANDBY_SETTINGS, "shared_buffers", "1MB")  # writes pages during replay
    shared = f"{SMALL}; CREATE TABLE u AS SELECT generate_series(1, 50000) AS i; CHECKPOINT"
    prepare = "; BEGIN; INSERT INTO t VALUES (4, 'four'); PREPARE TRANSACTION 'p'" if is_prepared else ""
    lost = await lose_transactions(lab, shared=shared, lost=f"VACUUM FREEZE u; TRUNCATE u; {LOSSES}{prepare}")
    assert (link_counts, len(rows_in(lost))) == (({1}, 4) if is_prepared else ({2}, 3))
    old = next(server for server in lab.servers if server.instance.node == "a")
    await lab.join(old, "b", Member("a", new_incarnation()))
    query = "SELECT (SELECT sum(i) FROM u), * FROM t ORDER BY id"
    assert await lab.execute("a", query) == await lab.execute("b", query)


async def test_surviving_salvage_server_prevents_rewind_and_retry_reuses_rows(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(instance: Instance) -> None:
        if (instance.state_dir / "evidence").exists():
            raise PostgresError("processes did not exit")

    with monkeypatch.context() as patch:
        patch.setattr(Instance, "remove_salvage_server", fail)
        with pytest.raises(PostgresError, match="did not exit"):
            await lose_transactions(lab)
    old = next(server for server in lab.servers if server.instance.node == "a")
    (first,) = read_lost_transaction_reports(old.instance.state_dir)
    await old.set_incarnation(new_incarnation())  # as a restarted agent does
    assert await old.rewind(lab.upstream("b"), await old.find_end_of_wal(), ignore_progress) == first
    assert len(rows_in(first)) == 3


async def lose_and_vacuum(lab: Lab, lost: str) -> LostTransactionReport:
    """Lose transactions, then vacuum the table and evict its first page from shared buffers."""
    evict = "VACUUM t; INSERT INTO t SELECT i, repeat('x', 100) FROM generate_series(100, 40000) i"
    return await lose_transactions(lab, shared=f"{SMALL}; CHECKPOINT", lost=f"{lost}; {evict}", shared_buffers="1MB")


@pytest.mark.extended
async def test_before_image_is_salvaged_after_vacuum_and_eviction(lab: Lab) -> None:
    """The page on disk is newer than the state being read, but its full-page image in the WAL restores it."""
    lost = await lose_and_vacuum(lab, LOSSES)
    assert get_notes(lost) == ""
    _, update, delete, *_ = rows_in(lost)
    assert update["before"] == {"id": "1", "words": "one"}
    assert delete["before"] == {"id": "2", "words": "two"}


@pytest.mark.extended
async def test_table_lock_loses_only_before_image(lab: Lab) -> None:
    """The before image is visible only while the transaction is open, and its lock blocks readers then."""
    lost = await lose_and_vacuum(lab, "BEGIN; LOCK t; UPDATE t SET words = 'uno' WHERE id = 1; COMMIT")
    assert f"{T}: before image of update is unavailable for 1 row" in get_notes(lost)
    assert rows_in(lost)[0]["after"] == {"id": "1", "words": "uno"}
    assert lost.salvage is not None
    assert lost.salvage.rows == 39902


@pytest.mark.extended
async def test_row_is_salvaged_before_prepared_transaction_locks_table(lab: Lab) -> None:
    lost = await lose_transactions(
        lab,
        shared=f"{SMALL}; CREATE TABLE u (id int)",
        lost="INSERT INTO t VALUES (3, 'three'); BEGIN; LOCK t; INSERT INTO u VALUES (0); PREPARE TRANSACTION 'p'; "
        "INSERT INTO u VALUES (1)",
    )
    assert rows_in(lost)[0]["after"] == {"id": "3", "words": "three"}


@pytest.mark.extended
async def test_before_images_lost_to_checkpoint_are_reported(lab: Lab) -> None:
    lost = await lose_transactions(lab, lost=f"{LOSSES}; CHECKPOINT; INSERT INTO t VALUES (4, 'four')")
    afters = [r["after"] for r in rows_in(lost)]
    assert {"id": "3", "words": "three"} in afters
    assert {"id": "4", "words": "four"} in afters
    assert f"{T}: before image of update is unavailable for 1 row" in get_notes(lost)
    assert f"{T}: before image of delete is unavailable for 1 row" in get_notes(lost)
    assert (await restore(lab, "b", lost)).summary.count("not all of its rows were salvaged") == 2
    assert await lab.execute("b", "SELECT * FROM t ORDER BY id") == [(1, "one"), (2, "two"), (3, "three"), (4, "four")]


@pytest.mark.extended
@pytest.mark.parametrize(("mode", "prepared"), [("fast", False), ("immediate", True)])
async def test_rows_of_diverged_standby_are_restored_once(
    lab: Lab, mode: Literal["fast", "immediate"], prepared: bool
) -> None:
    """A clean shutdown flushes a standby's pages, which moves its minimum recovery point past the divergence point."""
    two_phases = {**PARAMETERS, "max_prepared_transactions": "5"}
    lab.settings_of("b", parameters=two_phases)
    lab.settings_of("c", parameters={**two_phases, "bgwriter_lru_maxpages": "0"})
    old = await lab.primary("a", parameters=two_phases)
    (new, _), (ahead, _) = await lab.standby("b"), await lab.standby("c")
    session = await lab.connect("a")
    await session.execute(SMALL.encode())
    await lab.until_equal(old, new)
    await new.stop_streaming()
    last = "PREPARE TRANSACTION 'p'" if prepared else "COMMIT"
    for statement in f"{LOSSES}; BEGIN; INSERT INTO t VALUES (4, 'four'); {last}".split(";"):
        await session.execute(statement.encode())
    await lab.until_equal(old, ahead)
    await ahead.stop(mode, 60_000)
    if prepared:
        await session.execute("COMMIT PREPARED 'p'")
    await lab.replace(old, new)
    partial = await ahead.rewind(lab.upstream("b"), await ahead.find_end_of_wal(), ignore_progress)
    complete = await old.rewind(lab.upstream("b"), await old.find_end_of_wal(), ignore_progress)
    assert isinstance(partial, LostTransactionReport)
    assert isinstance(complete, LostTransactionReport)
    if mode == "fast":
        assert f"{T}: before image of update is unavailable for 1 row" in get_notes(partial)
    else:
        assert get_notes(partial) == ""
    assert get_notes(complete) == ""
    assert drop_duplicate_reports([partial, complete]) == drop_duplicate_reports([complete, partial]) == [complete]
    await restore(lab, "b", complete)
    assert await lab.execute("b", "SELECT * FROM t ORDER BY id") == [(1, "uno"), (3, "three"), (4, "four")]


async def test_analyze_alone_is_not_a_client_transaction(lab: Lab) -> None:
    """Autovacuum commits such a transaction at any time. The text is long enough for the statistics to be toasted."""
    words = "SELECT string_agg(md5(i || ' ' || j), '') FROM generate_series(1, 20) j"
    rows = f"INSERT INTO t SELECT i, ({words}) FROM generate_series(10, 200) i"
    shared = f"{SMALL}; {rows}; CREATE STATISTICS s ON id, words FROM t"
    lost = await lose_transactions(
        lab, shared=shared, lost="ANALYZE t; BEGIN; DELETE FROM t WHERE id = 1; ANALYZE t; COMMIT"
    )
    analyze, deletion = [t for t in lost.transactions if "postgres.pg_catalog.pg_statistic" in t.relations]
    assert "postgres.pg_toast.pg_toast_2619" in analyze.relations
    assert lost.client_transactions == (deletion,)
    assert not replace(analyze, is_partial=True).is_internal


async def test_script_suggests_commit_prepared_for_in_doubt_transaction(lab: Lab) -> None:
    prepared = f"{SMALL}; BEGIN; UPDATE t SET words = 'decided' WHERE id = 1; PREPARE TRANSACTION 'it''s'"
    lost = await lose_transactions(lab, shared=prepared, lost="COMMIT PREPARED 'it''s'")
    (transaction,) = lost.client_transactions
    assert (transaction.in_doubt_gid, transaction.prepared_gid, get_notes(lost)) == ("it's", None, "")
    assert [(r["before"], r["after"]) for r in rows_in(lost)] == [
        ({"id": "1", "words": "one"}, {"id": "1", "words": "decided"})
    ]
    outcome = (await restore(lab, "b", lost)).outcomes[transaction.xid]
    await lab.execute("b", outcome.removeprefix("needs a decision: run "))
    assert (await restore(lab, "b", lost)).outcomes == {transaction.xid: "already restored: by COMMIT PREPARED"}
    assert await lab.execute("b", "SELECT words FROM t WHERE id = 1") == [("decided",)]


@pytest.mark.extended
async def test_rows_are_salvaged_with_table_definition_at_commit(lab: Lab) -> None:
    """The script does not contain DDL, so the operator must repeat it."""
    ddl = (
        "ALTER TABLE t ADD more int; UPDATE t SET more = 5 WHERE id = 3; TRUNCATE t; INSERT INTO t VALUES (9, 'new', 9)"
    )
    lost = await lose_transactions(lab, lost=f"INSERT INTO t VALUES (3, 'three'); {ddl}")
    assert get_notes(lost) == ""
    assert [(r["before"], r["after"]) for r in rows_in(lost)] == [
        (None, {"id": "3", "words": "three"}),
        ({"id": "3", "words": "three", "more": None}, {"id": "3", "words": "three", "more": "5"}),
        (None, {"id": "9", "words": "new", "more": "9"}),
    ]
    run = await restore(lab, "b", lost)
    assert run.summary.count("also changed pg_catalog.pg_") == run.summary.count("depends on transaction") == 2
    await lab.execute("b", "ALTER TABLE t ADD more int")
    await restore(lab, "b", lost, included=frozenset({lost.client_transactions[1].xid}))
    assert await lab.execute("b", "SELECT id, more FROM t WHERE id > 2") == [(3, 5)]


@pytest.mark.extended
async def test_salvage_that_progresses_outlasts_its_timeout(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    start = IsolatedCopy.start

    async def copy_slowly(copy: IsolatedCopy) -> None:
        for _ in range(200):
            (copy._work_dir / "large table").touch()
            await asyncio.sleep(0.1)
        await start(copy)

    monkeypatch.setattr(IsolatedCopy, "start", copy_slowly)
    lost = await lose_transactions(lab, timeouts=Timeouts.model_validate({"salvage_timeout_ms": 1000}))
    assert lost.salvage is not None
    assert lost.salvage.notes == ()


async def test_salvage_timeout_does_not_prevent_rewind(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(IsolatedCopy, "start", lambda _: asyncio.Event().wait())
    lost = await lose_transactions(lab, timeouts=Timeouts().model_copy(update={"salvage_timeout_ms": 1}))
    assert "salvage made no progress for timeouts.salvage_timeout_ms = 1" in get_notes(lost)
    assert len(lost.client_transactions) == 3
    assert not list(lab.root.rglob("salvage"))


@pytest.mark.extended
async def test_salvage_server_that_hangs_in_a_query_does_not_prevent_rewind(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    copy_tuples = TupleReader._copy_tuples

    async def suspend(reader: TupleReader, session: Any, *arguments: Any) -> None:
        os.kill(session.info.backend_pid, signal.SIGSTOP)
        await copy_tuples(reader, session, *arguments)

    monkeypatch.setattr(TupleReader, "_copy_tuples", suspend)
    lost = await lose_transactions(lab, timeouts=Timeouts.model_validate({"salvage_timeout_ms": 2000}))
    assert "salvage made no progress" in get_notes(lost)


MANY = "INSERT INTO t SELECT i, 'many' FROM generate_series(3, 5002) i"


@pytest.mark.extended
async def test_salvage_without_space_for_all_rows_is_incomplete(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(output, "PART_BYTES", 10_000)
    monkeypatch.setattr(files, "get_free_bytes", lambda _: 100_000)
    lost = await lose_transactions(lab, lost=MANY)
    assert "more than half of the free space" in get_notes(lost)
    assert lost.salvage is not None
    assert 0 < len(rows_in(lost)) == lost.salvage.rows < 5000
    assert (await restore(lab, "b", lost)).status == 3
    assert await lab.execute("b", "SELECT count(*) FROM t") == [(2,)]


@pytest.mark.extended
async def test_transactions_are_listed_without_space_for_tuple_locations(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(spool, "get_free_bytes", lambda _: 200_000)
    lost = await lose_transactions(lab, lost=MANY)
    assert "disk is full. The remaining rows were not salvaged" in get_notes(lost)
    assert [t.relations for t in lost.client_transactions] == [{T: TupleCounts(inserted=5000)}]


async def test_interrupted_salvage_is_incomplete_and_its_repetition_leaves_no_plaintext(
    lab: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    key = pyrage.x25519.Identity.generate()
    hook = partial(report_lost_transactions, encryptor=Encryptor([str(key.to_public())]))
    monkeypatch.setattr("tests.support.postgres.lab.report_lost_transactions", hook)

    async def interrupt(copy: IsolatedCopy) -> None:
        task.cancel()
        await asyncio.Event().wait()

    with monkeypatch.context() as patch:
        patch.setattr(IsolatedCopy, "start", interrupt)
        statements = "SET log_statement = 'all'; INSERT INTO t VALUES (3, 'confidential')"
        task = asyncio.create_task(lose_transactions(lab, lost=statements))
        with pytest.raises(asyncio.CancelledError):
            await task
    old = lab.servers[0]
    state_dir = old.instance.state_dir
    (unfinished,) = read_lost_transaction_reports(state_dir)
    assert "has not finished" in get_notes(unfinished)
    await old.set_incarnation(new_incarnation())
    await old.rewind(lab.upstream("b"), await old.find_end_of_wal(), ignore_progress)
    (lost,) = read_lost_transaction_reports(state_dir)
    assert get_notes(lost) == ""
    stored = {path: path.read_bytes() for path in state_dir.rglob("*") if path.is_file()}
    assert [path for path, data in stored.items() if b"confidential" in data] == []
    assert any(b"confidential" in pyrage.decrypt(stored[path], [key]) for path in state_dir.rglob("pg_wal/*"))
    identity = lab.root / "key"
    identity.write_text(str(key))
    (rows,) = state_dir.rglob("rows/*")
    (line,) = files.read_lines(rows, Decryptor(identity), "rows")
    assert json.loads(line)["after"] == {"id": "3", "words": "confidential"}


@pytest.mark.extended
async def test_transaction_is_salvaged_however_early_it_began_and_despite_a_checkpoint(lab: Lab) -> None:
    distance = "; SELECT pg_logical_emit_message(true, 'test', ''); SELECT pg_switch_wal()" * 20
    retain = "SELECT pg_create_physical_replication_slot('retain', true)"
    lost = await lose_transactions(
        lab, shared=f"{retain}; {SMALL}; BEGIN; {LOSSES}{distance}", lost="CHECKPOINT; COMMIT"
    )
    assert get_notes(lost) == ""
    assert [row["before"] for row in rows_in(lost)] == [None, {"id": "1", "words": "one"}, {"id": "2", "words": "two"}]


@pytest.mark.extended
async def test_rows_of_several_copy_commands_in_one_block_are_salvaged_once(lab: Lab) -> None:
    copy = "COPY t (id) FROM PROGRAM 'seq {} {}'".format
    changes = "DELETE FROM t WHERE id IN (1, 4); UPDATE t SET words = 'new' WHERE id = 5"
    lost = await lose_transactions(lab, lost=f"BEGIN; {copy(3, 5)}; {copy(6, 2500)}; {changes}; COMMIT")
    assert get_notes(lost) == ""
    assert sorted(int(row["after"]["id"]) for row in rows_in(lost) if row["after"]) == [3, *range(5, 2501)]


@pytest.mark.extended
async def test_wide_rows_of_one_transaction_are_not_held_in_memory_together(lab: Lab) -> None:
    shared = f"{SMALL}; INSERT INTO t SELECT i, repeat('x', 500000) FROM generate_series(3, 200) i"
    tracemalloc.start()
    try:
        lost = await lose_transactions(lab, shared=shared, lost="UPDATE t SET id = -id")
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert lost.salvage is not None
    assert (lost.salvage.rows, lost.salvage.notes) == (200, ())
    assert peak_bytes < 60_000_000


@pytest.mark.extended
async def test_unusable_salvage_dir_is_reported_and_does_not_prevent_rewind(lab: Lab) -> None:
    file = lab.root / "no-directory"
    file.write_bytes(b"")
    lost = await lose_transactions(lab, salvage_dir=file)
    assert str(file) in get_notes(lost)
    assert len(lost.client_transactions) == 3


@pytest.mark.extended
async def test_salvage_can_be_disabled(lab: Lab) -> None:
    lost = await lose_transactions(lab, salvage=False)
    assert (lost.salvage, len(lost.client_transactions)) == (None, 3)
    assert not (Path(lost.evidence_dir) / CHANGES_FILE).exists()


async def test_leftover_salvage_copy_is_removed_at_start(lab: Lab) -> None:
    chosen = lab.root / "elsewhere"
    left = chosen / "holdfast-salvage-a" / "data"
    left.mkdir(parents=True)
    await lab.primary("a", salvage_dir=chosen)
    assert list(chosen.iterdir()) == []
