"""The consistency check's wait for a standby's replay."""

from __future__ import annotations

import asyncio

import pytest
from psycopg.conninfo import make_conninfo

from holdfast.core.model.errors import PostgresError
from holdfast.core.model.lsn import Lsn
from holdfast.incident.forensics.consistency.queries import ComparisonAbortedError, ConsistencyReader
from tests.support.postgres.lab import PASSWORD, Lab

pytestmark = pytest.mark.live


async def test_wait_for_replay_fails_only_if_replay_does_not_advance(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    primary = await lab.primary("a")
    standby, _ = await lab.standby("b")
    dsn = make_conninfo((await lab.connect("b")).info.dsn, password=PASSWORD)
    await lab.execute("a", "CREATE TABLE t (i int)")
    await lab.until_equal(primary, standby)
    async with ConsistencyReader.open(dsn, "b") as reader:
        fetch, target = reader._fetch, Lsn(await reader.read_replay_lsn() + 30_000)

        async def advance_then_fetch(query: str, parameters: tuple[str, ...] = ()) -> object:
            await lab.execute("a", "INSERT INTO t SELECT generate_series(1, 100)")
            await lab.until_equal(primary, standby)
            return await fetch(query, parameters)

        with monkeypatch.context() as patch:
            patch.setattr(reader, "_fetch", advance_then_fetch)
            await reader.wait_for_replay(target, 0)  # replay advances between any two polls
        assert await reader.read_replay_lsn() >= target
        with pytest.raises(ComparisonAbortedError, match="stalled at"):
            await asyncio.wait_for(reader.wait_for_replay(Lsn(2**40), 0), 60)


async def test_connection_limit_of_one_database_does_not_abort_the_check(lab: Lab) -> None:
    dsn = (await lab.primary("a")).instance.build_superuser_conninfo()
    await lab.execute("a", "ALTER DATABASE postgres CONNECTION LIMIT 0; CREATE TABLE t ()")
    async with ConsistencyReader.open(dsn, "a") as reader:
        login = await reader.get_login((await reader.list_tables("postgres"))[0])
        with pytest.raises(PostgresError, match="too many connections") as refusal:
            await reader.log_in(login)
        assert refusal.type is PostgresError
        await lab.execute("a", f"ALTER DATABASE postgres CONNECTION LIMIT -1; ALTER ROLE {login.name} NOLOGIN")
        with pytest.raises(ComparisonAbortedError):
            await reader.log_in(login)
