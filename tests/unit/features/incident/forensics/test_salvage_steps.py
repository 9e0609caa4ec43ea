"""Tuple locations, net changes, replay steps and SQL output of salvage."""

from collections.abc import AsyncIterator, Iterator
from contextlib import nullcontext
from pathlib import Path

import pytest

from holdfast.core.model.errors import HostEnvironmentError
from holdfast.core.model.lost_transactions import LostTransaction, TupleCounts
from holdfast.core.model.lsn import Lsn
from holdfast.features.incident.lost.salvage.spool import Image, Spool
from holdfast.features.incident.lost.salvage.steps import (
    MAX_STEP_CHANGES,
    TransactionChanges,
    plan_salvage_steps,
)
from holdfast.postgres.wal.heap_records import UNKNOWN_OFFSET, RowWrite, TupleLocation, parse_tuple_locations

REL = "1663/5/20000"
AT = f"blkref #0: rel {REL} blk 3"


def location(offset: int, block: int = 3, relation: str = REL) -> TupleLocation:
    return TupleLocation(relation, block, offset)


@pytest.mark.parametrize(
    ("operation", "desc", "expected"),
    [
        ("INSERT", f"INSERT off 2 flags 0x00, {AT}", [(None, location(2))]),
        ("INSERT", f"INSERT+INIT off: 1, flags: 0x00, {AT} FPW", [(None, location(1))]),
        ("DELETE", f"DELETE off 4 flags 0x00 KEYS_UPDATED , {AT}", [(location(4), None)]),
        ("DELETE", f"DELETE xmax: 740, off: 2, infobits: [KEYS_UPDATED], {AT}", [(location(2), None)]),
        ("HOT_UPDATE", f"HOT_UPDATE off 1 xmax 727 flags 0x20 ; new off 5 xmax 0, {AT}", [(location(1), location(5))]),
        (
            "UPDATE",
            f"UPDATE old_xmax: 741, old_off: 1, old_infobits: [], flags: 0x00, new_xmax: 0, new_off: 7, {AT}, "
            f"blkref #1: rel {REL} blk 2",
            [(location(1, block=2), location(7))],
        ),
        ("MULTI_INSERT", f"MULTI_INSERT+INIT 3 tuples flags 0x02, {AT}", [(None, location(n)) for n in (1, 2, 3)]),
        ("MULTI_INSERT", f"MULTI_INSERT 3 tuples flags 0x02, {AT}", [(None, location(UNKNOWN_OFFSET))] * 3),
        (
            "MULTI_INSERT",
            f"MULTI_INSERT ntuples: 2, flags: 0x02, offsets: [6, 9], {AT}",
            [(None, location(6)), (None, location(9))],
        ),
        ("LOCK", f"LOCK off 4: xid 735: flags 0x00 LOCK_ONLY EXCL_LOCK , {AT}", []),
        ("INSERT", f"INSERT off 2 flags 0x00, blkref #0: rel {REL} fork vm blk 3", []),
    ],
)
def test_parses_tuple_locations_from_wal_record(
    operation: str, desc: str, expected: list[tuple[TupleLocation | None, TupleLocation | None]]
) -> None:
    assert list(parse_tuple_locations(operation, desc)) == expected


def lost(
    xid: int = 7, lsn: int = 100, prepared_gid: str | None = None, in_doubt_gid: str | None = None
) -> LostTransaction:
    relations = {REL: TupleCounts(inserted=1)}
    return LostTransaction(
        xid, Lsn(lsn), "then", prepared_gid=prepared_gid, in_doubt_gid=in_doubt_gid, relations=relations
    )


@pytest.fixture
async def spool(tmp_path: Path) -> AsyncIterator[Spool]:
    spool = Spool(tmp_path)
    yield spool
    await spool.close()


@pytest.mark.parametrize(
    ("writes", "expected"),
    [
        ([(None, 1), (1, 2)], [(None, 2)]),
        ([(None, 1), (1, None)], []),
        ([(1, 2), (2, 3)], [(1, 3)]),
        ([(1, 2), (2, None)], [(1, None)]),
        ([(1, None), (None, 2)], [(1, None), (None, 2)]),
    ],
)
async def test_net_changes_collapse_writes_to_same_row(
    spool: Spool, writes: list[tuple[int | None, int | None]], expected: list[tuple[int | None, int | None]]
) -> None:
    spool.add_writes(RowWrite(7, location(old) if old else None, location(new) if new else None) for old, new in writes)
    spool.compute_net_changes([lost()])
    assert [(c.old and c.old % 256, c.new and c.new % 256) for c in spool.iter_changes(0)] == expected


def summarize(spool: Spool, *writes: tuple[TupleLocation | None, TupleLocation | None]) -> list[TransactionChanges]:
    """Return one transaction per write, with IDs from 7 and commits at LSN 100, 200 and so on."""
    transactions = [lost(7 + number, 100 * (1 + number)) for number in range(len(writes))]
    spool.add_writes(RowWrite(xid, *write) for xid, write in enumerate(writes, 7))
    spool.compute_net_changes(transactions)
    return list(spool.summarize(transactions))


@pytest.mark.parametrize("offset", [1, UNKNOWN_OFFSET])
async def test_row_is_read_before_later_transaction_replaces_it(spool: Spool, offset: int) -> None:
    one, two, other = summarize(spool, (None, location(offset)), (location(1), location(2)), (location(8), location(9)))
    next_record = {Lsn(100): Lsn(110), Lsn(200): Lsn(210), Lsn(300): Lsn(310)}

    def at(first: int) -> list[tuple[int, list[int], bool]]:
        steps = plan_salvage_steps([one, two, other], next_record, Lsn(first), Lsn(400))
        return [(s.limit, [c.transaction.xid for c in s.transactions], s.has_before_images) for s in steps]

    assert at(50) == [(110, [7], True), (310, [8, 9], True)]
    # Replay cannot stop before the checkpoint, so earlier row versions are unavailable.
    assert at(250) == [(250, [7, 8], False), (310, [9], True)]
    assert at(400) == [(400, [7, 8, 9], False)]


async def test_row_is_read_before_its_table_is_locked(spool: Spool) -> None:
    three = summarize(spool, *((None, location(offset)) for offset in (1, 2, 3)))
    steps = plan_salvage_steps(three, {Lsn(100): Lsn(110), Lsn(200): Lsn(210)}, Lsn(50), Lsn(400), [Lsn(150), Lsn(160)])
    assert [[c.transaction.xid for c in s.transactions] for s in steps] == [[7], [8, 9]]


async def test_catalog_change_gets_its_own_step(spool: Spool) -> None:
    all_three = summarize(spool, (None, location(1)), (None, location(5, relation="1663/5/1259")), (None, location(2)))
    steps = plan_salvage_steps(all_three, {}, Lsn(50), Lsn(400))
    assert [[c.transaction.xid for c in s.transactions] for s in steps] == [[7], [8], [9]]


def test_planner_consumes_transactions_lazily() -> None:
    consumed = 0

    def many() -> Iterator[TransactionChanges]:
        nonlocal consumed
        for number in range(100):
            consumed += 1
            yield TransactionChanges(lost(7 + number, 100 + number), number, MAX_STEP_CHANGES // 4, 0, (REL,), -1)

    steps = plan_salvage_steps(many(), {}, Lsn(50), Lsn(400))
    assert [len(next(steps).transactions) for _ in range(3)] == [4, 4, 4]
    assert consumed == 13
    assert sum(len(step.transactions) for step in steps) == 88


@pytest.mark.parametrize(("count", "sizes"), [(0, []), (4, [2, 2]), (5, [2, 2, 1])])
async def test_items_are_consumed_in_batches(spool: Spool, count: int, sizes: list[int]) -> None:
    assert [len(batch) async for batch in spool.iter_batches(iter(range(count)), 2)] == sizes


@pytest.mark.parametrize(("image_bytes", "fits"), [(1_100_000, True), (1_300_000, False)])
async def test_spool_takes_a_quarter_of_the_free_space_and_stays_failed(
    spool: Spool, monkeypatch: pytest.MonkeyPatch, image_bytes: int, fits: bool
) -> None:
    monkeypatch.setattr("holdfast.features.incident.lost.salvage.spool.get_free_bytes", lambda path: 5_000_000)
    with nullcontext() if fits else pytest.raises(HostEnvironmentError):
        await spool.add_image(location(1), 7, Image(0, bytes(image_bytes)), is_before=True)
    with nullcontext() if fits else pytest.raises(HostEnvironmentError):
        await spool.run(spool.clear_images)


async def test_unusable_directory_is_an_error_of_the_host(tmp_path: Path) -> None:
    with pytest.raises(HostEnvironmentError, match="missing"):
        await Spool(tmp_path / "missing").run(list)


def test_commit_that_ends_at_the_first_consistent_lsn_has_no_before_images() -> None:
    entry = TransactionChanges(lost(), 0, 1, 1, (REL,), -1)
    steps = [next(plan_salvage_steps([entry], {}, Lsn(first), Lsn(110))) for first in (109, 110)]
    assert [step.has_before_images for step in steps] == [True, False]
