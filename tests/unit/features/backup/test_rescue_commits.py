"""The search of the WAL for the commits that may have emptied a table."""

from dataclasses import replace

import pytest

from holdfast.core.model.errors import BackupError
from holdfast.core.model.lsn import Lsn
from holdfast.features.backup.archived_wal import open_archived_wal
from holdfast.features.backup.rescue.commits import Commit, find_commits
from tests.support.features.backup.history import ARCHIVE, Record, at, name, second
from tests.support.features.backup.simulation import Simulation, simulation

__all__ = ["simulation"]

DATABASE_OID = 5


def end(position: float, kind: str, xid: int, details: str = "") -> Record:
    return Record(at(position), "Transaction", f"{kind} {second(position):%Y-%m-%d %H:%M:%S.%f} UTC{details}", xid)


async def find(simulation: Simulation, segments: int = 11, after_ms: float | None = None) -> list[Commit]:
    fetch = simulation.engine.fetch_wal
    async with open_archived_wal(ARCHIVE, fetch, simulation.installation, simulation.root / "wal") as wal:
        return await find_commits(wal, at(7), at(segments), DATABASE_OID, after_ms, simulation.progress)


async def test_commits_that_remove_files_of_the_database_are_found_with_their_locks(simulation: Simulation) -> None:
    simulation.records += [
        Record(at(7.1), "Standby", "LOCK xid 1 db 5 rel 20000 xid 2 db 5 rel 20001 xid 3 db 5 rel 20002"),
        end(7.25, "COMMIT", 1, "; rels: base/5/10 base/6/11 pg_tblspc/9/PG_17/5/12; subxacts: 2 8"),
        end(7.3, "ABORT", 4, "; rels: base/5/13"),
        end(7.4, "COMMIT", 5, "; rels: base/6/5"),
        end(7.5, "COMMIT_PREPARED 3:", 0, "; rels: base/5/14"),
    ]
    assert await find(simulation) == [
        Commit(1, at(7.25), 7250, frozenset({"base/5/10", "pg_tblspc/9/PG_17/5/12"}), frozenset({20000, 20001})),
        Commit(3, at(7.5), 7500, frozenset({"base/5/14"}), frozenset({20002})),
    ]
    for after_ms, xids in ((7249, [1]), (7250, [5]), (9500, [])):
        assert [commit.xid for commit in await find(simulation, after_ms=after_ms)] == xids
    simulation.invalid_lsns = {at(9)}
    with pytest.raises(BackupError, match=str(at(9))):
        await find(simulation)


async def test_long_search_finds_each_commit_once_and_that_for_a_time_stops_early(simulation: Simulation) -> None:
    simulation.engine.segments |= {name(3, number) for number in range(11, 87)}
    simulation.records = [
        replace(end(number, "COMMIT", number, "; rels: base/5/1"), lsn=Lsn(at(number) - 8)) for number in range(8, 87)
    ]
    assert [commit.xid for commit in await find(simulation, 87)] == list(range(8, 87))
    assert (simulation.stages, len(simulation.engine.reads)) == ({"Searching the WAL": [0, 0.4, 0.8]}, 80)
    assert [commit.xid for commit in await find(simulation, 87, 8000)] == [9]
    assert len(simulation.engine.reads) == 80 + 32


def test_locks_tell_a_rewrite_from_a_truncation_and_reveal_a_locked_catalog() -> None:
    commit = Commit(1, Lsn(0), 0, frozenset(), frozenset({16384}))
    files = ("base/5/16384", "pg_tblspc/9/PG_17/5/16385", "base/5/16385")
    assert [commit.is_rewrite("base/5/1", file) for file in files] == [True, True, False]
    assert (commit.locks_catalog, replace(commit, locked_oids=frozenset({16383})).locks_catalog) == (False, True)
