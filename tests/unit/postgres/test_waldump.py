"""Parsing of pg_waldump output in the formats of old and new PostgreSQL versions."""

import pytest

from holdfast.core.model.client_identity import ClientIdentity
from holdfast.core.model.commit_token import TokenMessage
from holdfast.core.model.lost_transactions import LostTransaction, TupleCounts
from holdfast.core.model.lsn import Lsn
from holdfast.postgres.wal.heap_records import TupleLocation, is_catalog, parse_tuple_locations
from holdfast.postgres.wal.waldump import DivergentWalParser, LookBack, parse_application_token, parse_commit_marker

T = "1663/5/16384"


def record(rmgr: str, xid: int, lsn: str, desc: str, relation: str | None = T) -> str:
    block = f", blkref #0: rel {relation} blk 0" if relation is not None else ""
    return f"rmgr: {rmgr:11} len (rec/tot):     61/    61, tx: {xid:10}, lsn: {lsn}, prev 0/0, desc: {desc}{block}"


def commit(xid: int, lsn: str, more: str = "") -> str:
    return record("Transaction", xid, lsn, f"COMMIT 2026-11-21 11:06:53.019278 UTC{more}", None)


def parse_lost(*lines: str, divergence_lsn: str = "0/100") -> tuple[LostTransaction, ...]:
    parser = DivergentWalParser(Lsn.parse(divergence_lsn))
    for line in lines:
        parser.feed(line)
    return parser.list_transactions()


@pytest.mark.parametrize(
    ("desc", "tuples"),
    [
        ("INSERT off 2 flags 0x00", TupleCounts(inserted=1)),
        ("INSERT+INIT off: 1, flags: 0x00", TupleCounts(inserted=1)),
        ("MULTI_INSERT 3 tuples flags 0x02", TupleCounts(inserted=3)),
        ("MULTI_INSERT+INIT ntuples: 4, flags: 0x02, offsets: [6, 7, 8, 9]", TupleCounts(inserted=4)),
        ("HOT_UPDATE off 1 xmax 727 flags 0x20 ; new off 5 xmax 0", TupleCounts(updated=1)),
        ("UPDATE old_xmax: 741, old_off: 1, old_infobits: []", TupleCounts(updated=1)),
        ("DELETE xmax: 740, off: 2, infobits: [KEYS_UPDATED]", TupleCounts(deleted=1)),
    ],
)
def test_tuples_are_counted_per_record_type(desc: str, tuples: TupleCounts) -> None:
    rmgr = "Heap2" if desc.startswith("MULTI") else "Heap"
    (lost,) = parse_lost(record(rmgr, 7, "0/110", desc), commit(7, "0/120"))
    assert (lost.xid, lost.relations) == (7, {T: tuples})
    assert lost.committed_at == "2026-11-21 11:06:53.019278 UTC"


def test_transaction_committed_after_divergence_includes_earlier_writes() -> None:
    insert = record("Heap", 7, "0/90", "INSERT off 2 flags 0x00")
    (lost,) = parse_lost(insert, commit(7, "0/100"))
    assert lost.relations == {T: TupleCounts(inserted=1)}
    assert parse_lost(insert, commit(7, "0/90")) == ()


def message(xid: int, lsn: str, content: str, how: str = "transactional", prefix: str = "holdfast") -> str:
    payload = " ".join(f"{byte:02X}" for byte in content.encode())
    desc = f'MESSAGE {how}, prefix "{prefix}"; payload ({len(content.encode())} bytes): {payload}'
    return record("LogicalMessage", xid, lsn, desc, None)


def test_application_tokens_belong_to_their_transaction() -> None:
    first, second = message(7, "0/90", "order-17"), message(8, "0/110", "step 2")
    assert parse_application_token(first) == (7, "order-17")
    assert parse_application_token(message(7, "0/90", "order-17", "non-transactional")) == (None, "order-17")
    for other in (message(7, "0/90", "é"), message(7, "0/90", "x" * 201), message(7, "0/90", "a", prefix="app")):
        assert parse_application_token(other) is None
    marker = TokenMessage("t-1", ClientIdentity("u", "d", "a", "h")).to_text()
    assert parse_application_token(message(7, "0/90", marker)) is None
    assert parse_commit_marker(message(7, "0/90", marker, "non-transactional")) is None
    (lost,) = parse_lost(first, second, commit(7, "0/120", "; subxacts: 8"))
    assert lost.tokens == ("order-17", "step 2")
    (lost,) = parse_lost(
        first, record("Transaction", 7, "0/100", "ABORT 2026-11-21 11:06:53.019278 UTC", None), commit(7, "0/120")
    )
    assert lost.tokens == ()


def test_subtransactions_are_merged_into_parent() -> None:
    (lost,) = parse_lost(
        record("Heap", 7, "0/110", "INSERT off 2 flags 0x00"),
        record("Heap", 8, "0/118", "DELETE off 2 flags 0x00"),
        commit(7, "0/120", "; subxacts: 8 9; inval msgs: catcache 80"),
    )
    assert (lost.subxids, lost.relations) == ((8, 9), {T: TupleCounts(inserted=1, deleted=1)})


def test_aborted_and_unfinished_transactions_are_not_listed() -> None:
    aborted = record("Transaction", 7, "0/120", "ABORT 2026-11-21 11:06:53.042691 UTC", None)
    assert (
        parse_lost(record("Heap", 7, "0/110", "INSERT off 2"), aborted, record("Heap", 8, "0/130", "INSERT off 3"))
        == ()
    )


def prepare(xid: int, gid: str, lsn: str = "0/120") -> str:
    return record("Transaction", xid, lsn, f"PREPARE gid {gid}: 2026-11-21 11:06:53.031402 UTC", None)


def test_prepared_transaction_is_listed_once_with_final_state() -> None:
    insert = record("Heap", 7, "0/110", "INSERT off 2")
    (open_one,) = parse_lost(insert, prepare(7, "my: gid"))
    assert (open_one.prepared_gid, open_one.relations) == ("my: gid", {T: TupleCounts(inserted=1)})
    ended = "2026-11-21 11:06:53.034633 UTC"
    (done,) = parse_lost(
        insert, prepare(7, "g"), record("Transaction", 0, "0/130", f"COMMIT_PREPARED 7: {ended}; subxacts: 8", None)
    )
    assert (done.xid, done.prepared_gid, done.subxids, done.committed_at) == (7, None, (8,), ended)
    assert (
        parse_lost(insert, prepare(7, "g"), record("Transaction", 0, "0/130", f"ABORT_PREPARED 7: {ended}", None)) == ()
    )


def running(lsn: str, next_xid: int) -> str:
    return record("Standby", 0, lsn, f"RUNNING_XACTS nextXid {next_xid} latestCompletedXid 6 oldestRunningXid 7", None)


def test_partially_read_transaction_is_not_internal() -> None:
    """Its writes may precede the WAL that was read, so it must not be treated as having written nothing."""
    early, late = parse_lost(running("0/80", 8), commit(7, "0/120"), commit(8, "0/130"))
    assert (early.is_partial, early.is_internal) == (True, False)
    assert (late.is_partial, late.is_internal) == (False, True)
    (unknown,) = parse_lost(commit(9, "0/120"))
    assert (unknown.is_partial, unknown.is_internal) == (True, False)


def test_transaction_prepared_before_divergence_is_in_doubt() -> None:
    insert = record("Heap", 7, "0/80", "INSERT off 2")
    ended = record("Transaction", 0, "0/130", "COMMIT_PREPARED 7: 2026-11-21 11:06:53.034633 UTC", None)
    (done,) = parse_lost(insert, prepare(7, "g", "0/90"), ended)
    assert (done.xid, done.in_doubt_gid, done.prepared_gid) == (7, "g", None)
    assert done.relations == {T: TupleCounts(inserted=1)}
    (within,) = parse_lost(insert, prepare(7, "g", "0/110"), ended)
    assert within.in_doubt_gid is None


def test_next_xid_covers_xids_assigned_after_divergence() -> None:
    """Uncommitted transactions count too. Records before the divergence point do not: the new primary has them."""

    def next_xid(*lines: str) -> int | None:
        parser = DivergentWalParser(Lsn.parse("0/100"))
        for line in lines:
            parser.feed(line)
        return parser.next_xid

    assert next_xid(commit(20, "0/80")) is None
    assert next_xid(commit(7, "0/120"), record("Heap", 9, "0/130", "INSERT off 2"), commit(8, "0/140")) == 10
    assert next_xid(commit(7, "0/120"), running("0/130", 12)) == 12
    assert next_xid(commit(2**32 - 1, "0/120")) == 0
    assert next_xid(commit(2**32 - 1, "0/120"), commit(3, "0/130"), commit(2**32 - 2, "0/140")) == 4


def test_commit_marker_identifies_client() -> None:
    owner = ClientIdentity("alice", "app", "billing", "10.0.0.7:5")

    def message(xid: int, lsn: str, text: str, prefix: str = "holdfast") -> str:
        content = text.encode().hex(" ").upper()
        desc = f'MESSAGE transactional, prefix "{prefix}"; payload ({len(text)} bytes): {content}'
        return record("LogicalMessage", xid, lsn, desc, None)

    marker = TokenMessage("t-1", owner).to_text()
    transactions = parse_lost(
        record("Heap", 700, "0/90", "INSERT off 2 flags 0x00"),
        message(700, "0/95", marker),  # before the divergence point, but committed after it
        commit(700, "0/100"),
        message(702, "0/110", marker),
        commit(701, "0/120", "; subxacts: 702"),
        message(703, "0/130", "not a mark"),
        commit(703, "0/140"),
        message(704, "0/150", marker, prefix="other"),
        commit(704, "0/160"),
        commit(705, "0/170"),
    )
    assert [(t.xid, t.client) for t in transactions] == [
        *((700, owner), (701, owner)),
        *((xid, None) for xid in (703, 704, 705)),
    ]
    assert parse_commit_marker(message(700, "0/95", marker)) == (700, Lsn.parse("0/95"), TokenMessage("t-1", owner))
    assert parse_commit_marker(commit(700, "0/100")) is None


@pytest.mark.parametrize("xid", [8, 2**32 - 2])
def test_look_back_keeps_every_write_of_lost_transactions_and_skips_others(xid: int) -> None:
    later = (xid + 10) % 2**32
    snapshots = [running("0/10", xid - 1), running("0/20", xid), running("0/90", later + 2)]
    ended = record("Transaction", 0, "0/130", f"COMMIT_PREPARED {xid}: 2026-11-21 11:06:53.03 UTC; subxacts: {later}")
    look_back = LookBack()
    for line in (ended, *snapshots):
        look_back.feed(line)
    assert (look_back.xids, look_back.start) == ({xid, later}, Lsn(0x20))
    writes = [record("Heap", writer, "0/30", "INSERT off 2") for writer in (xid, later + 1, later)]
    earlier = [snapshots[1], *writes, message(xid, "0/40", "order-17"), prepare(xid, "g", "0/50"), snapshots[2]]
    parser = DivergentWalParser(Lsn(0x100), look_back.xids)
    parser.feed_batch(earlier)
    parser.feed_batch([ended])
    assert parser.list_transactions() == parse_lost(*earlier, ended)
    assert [write.xid for write in parser.writes] == [xid, later]


@pytest.mark.parametrize(
    ("desc", "locations"),
    [
        ("INSERT off: 2, flags: 0x00", [(None, (5, 2))]),
        ("DELETE off 3 flags 0x00", [((5, 3), None)]),
        ("HOT_UPDATE off 1 xmax 727 flags 0x20 ; new off 4 xmax 0", [((5, 1), (5, 4))]),
        (f"UPDATE old_xmax: 7, old_off: 1, new_xmax: 0, new_off: 4, blkref #1: rel {T} blk 3", [((3, 1), (5, 4))]),
        ("MULTI_INSERT ntuples: 2, flags: 0x02, offsets: [6, 8]", [(None, (5, 6)), (None, (5, 8))]),
        ("MULTI_INSERT+INIT 2 tuples flags 0x02", [(None, (5, 1)), (None, (5, 2))]),
        ("MULTI_INSERT 2 tuples flags 0x02", [(None, (5, 0))] * 2),
        *((desc, []) for desc in ("MULTI_INSERT+INIT ?", "LOCK off 1 ; new off 4", "INSERT ?", "DELETE ?", "UPDATE ?")),
    ],
)
def test_old_and_new_locations_of_tuples_are_parsed(
    desc: str, locations: list[tuple[tuple[int, int] | None, ...]]
) -> None:
    operation = desc.partition(" ")[0].removesuffix("+INIT")
    found = parse_tuple_locations(operation, f"{desc}, blkref #0: rel {T} blk 5, blkref #0: rel {T} fork vm blk 9")
    assert list(found) == [tuple(place and TupleLocation(T, *place) for place in pair) for pair in locations]
    assert not list(parse_tuple_locations(operation, desc))


def test_catalogs_have_filenodes_below_16384() -> None:
    assert (is_catalog("20000/20000/16383"), is_catalog(T)) == (True, False)


def test_positions_sequences_and_xids_around_the_divergence_point_are_collected() -> None:
    parser = DivergentWalParser(Lsn(0x100), lost_xids={7})
    checkpoint = record("XLOG", 0, "0/10", "CHECKPOINT_ONLINE redo 0/8; xid 0:5; oid 9", None)
    sequence = record("Sequence", 7, "0/30", "LOG", "1/2/3")
    parser.feed_batch([checkpoint, "other text", running("0/20", 7), sequence])
    assert (parser.first_seen_xid, parser.first_new_xid) == (5, 8)
    parser.feed_batch(
        [record("Heap", 11, "0/40", "INSERT off 1"), record("Standby", 9, "0/50", "LOCK xid 9"), running("0/60", 13)]
    )
    parser.feed_batch(
        [record("Sequence", 13, "0/100", "LOG"), commit(7, "0/110"), running("0/120", 20), commit(13, "0/130")]
    )
    assert (parser.first_new_xid, parser.next_xid, parser.lock_lsns, parser.sequences) == (12, 20, [0x50], {T})
    assert (parser.previous_record, parser.next_record) == ({0x110: 0x100, 0x130: 0x120}, {0x110: 0x120})
    assert (parser.writes, [t.is_partial for t in parser.list_transactions()]) == ([], [False, False])


def test_mark_of_holdfast_hides_only_writes_to_shared_catalogs() -> None:
    writes = [record("Heap", 7, "0/110", "INSERT off 1", relation) for relation in (T, T, "1664/0/1260")]
    (lost,) = parse_lost(*writes, message(7, "0/118", "", prefix="heartbeat.holdfast"), commit(7, "0/120"))
    assert lost.relations == {T: TupleCounts(inserted=2)}


def test_counts_of_subtransactions_are_added_and_those_of_aborted_ones_are_not() -> None:
    descriptions = ("INSERT off 1", "UPDATE off 1", "DELETE off 1", "LOCK off 1")
    writes = [record("Heap", xid, "0/110", desc) for xid in (0, 7, 8, 9) for desc in descriptions]
    aborted = record("Transaction", 10, "0/118", "ABORT 2026-11-21 11:06:53.0 UTC; subxacts: 9", None)
    prepared = prepare(7, "g") + "; subxacts: 8 9"
    ended = record("Transaction", 0, "0/130", "COMMIT_PREPARED 7: 2026-11-21 11:06:53.0 UTC", None)
    (lost,) = parse_lost(*writes, aborted, prepared, ended)
    assert (lost.subxids, lost.relations) == ((8, 9), {T: TupleCounts(2, 2, 2)})
