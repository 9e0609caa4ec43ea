"""The records of migrations in a cluster that is restored to each of their phases."""

import pytest

from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.features.migrate.operations import list_finished
from holdfast.features.migrate.restored_records import select_records
from holdfast.features.migrate.types import MigrationError, MigrationState
from tests.support.features.migrate.database import Database, db, scratch, server
from tests.support.proxy.fixtures import bin_dir, template, with_oldest_and_newest

__all__ = ["bin_dir", "db", "scratch", "server", "template"]
pytestmark = [pytest.mark.live, with_oldest_and_newest]

KEYS = DcsKeys("main")
SCRIPT = "INSERT INTO t VALUES (1);\n-- holdfast: contract\nINSERT INTO t VALUES (2);\n"


async def test_restored_records_repeat_exactly_the_transactions_that_the_data_lacks(db: Database) -> None:
    dcs = db.cluster.dcs()

    async def capture() -> tuple[dict[str, str], int]:
        entries = (await dcs.list(KEYS.prefix)).entries
        ((lsn,),) = db.query("SELECT (pg_current_wal_insert_lsn() - '0/0')::int8")
        return {entry.key.removeprefix(KEYS.prefix): entry.value.decode() for entry in entries}, lsn

    async def rerun(earlier: dict[str, str], later: list[dict[str, str]], lsn: int) -> list[int]:
        await dcs.delete_prefix(KEYS.prefix)
        for key, value in select_records(earlier, later, lsn)[0].items():
            await dcs.put(KEYS.prefix + key, value.encode())
        db.query("DELETE FROM t")
        await db.run(SCRIPT, direct=True, contract=True, restore_point=False)
        return [n for (n,) in db.query("SELECT n FROM t ORDER BY n")]

    db.query("CREATE TABLE t (n int)")
    empty, before_lsn = await capture()
    assert (await db.run(SCRIPT, direct=True)).state is MigrationState.AWAITING_CONTRACT
    waiting, waiting_lsn = await capture()
    await db.run(SCRIPT, direct=True, contract=True, restore_point=False)
    finished, after_lsn = await capture()
    (record,) = await list_finished(db.cluster)

    assert await rerun(empty, [waiting, finished], before_lsn) == [1, 2]
    assert await rerun(waiting, [finished], waiting_lsn) == [2]
    assert await rerun(waiting, [finished], after_lsn) == []  # the stored copy lags behind the commit
    assert await rerun(finished, [], after_lsn) == []
    for earlier in (waiting, empty):
        with pytest.raises(MigrationError, match="restored to a point within the migration"):
            await rerun(earlier, [finished], record.milestones["finished"] - 1)
        assert (await db.abort()).state is MigrationState.ABORTED
