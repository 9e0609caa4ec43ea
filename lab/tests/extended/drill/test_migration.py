"""The drill ``online-migration`` on a small table, and its comparison of the rows."""

import asyncio

import pytest
from psycopg.conninfo import make_conninfo

from holdfast.postgres.installation import ENVIRONMENT_VARIABLE, Installation
from holdfast_lab.drill.adoption.hosts import wait_for
from holdfast_lab.drill.hosts.probes import fetch
from holdfast_lab.drill.migration.load import CLIENTS, Client, History, compare_rows, create_tables
from holdfast_lab.drill.migration.scenario import run_migration_drill
from tests.support.postgres.fixtures import installation, lab, template
from tests.support.postgres.lab import PASSWORD, Lab

__all__ = ["installation", "lab", "template"]
pytestmark = [pytest.mark.live, pytest.mark.timeout(900)]


async def test_key_becomes_bigint_despite_a_crash_and_a_killed_command(
    installation: Installation, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(ENVIRONMENT_VARIABLE, str(installation.bin_dir))
    result = await run_migration_drill(print, rows=200_000)
    assert result.problems == []
    assert result.acknowledged > 0


async def test_comparison_finds_each_kind_of_damage(lab: Lab) -> None:
    instance = (await lab.primary()).instance
    dsn = make_conninfo(
        host=str(instance.layout.socket_dir), port=instance.settings.port, user="postgres", password=PASSWORD
    )
    history, stop = History(10_000), asyncio.Event()
    await create_tables(dsn, history.rows)
    clients = asyncio.gather(*(Client(number, dsn, history, 1).run(stop) for number in range(CLIENTS)))

    async def has_written() -> bool:
        return history.acknowledged > 300

    await wait_for(has_written, "the writes")
    stop.set()
    await clients
    assert [request for request in history.requests if request.sqlstate] == []
    assert await compare_rows(dsn, history) == (0, [])
    for damage, problem in (
        ("UPDATE entries SET value = -id WHERE id = (SELECT max(id) FROM entries)", "differ from the acknowledged"),
        ("UPDATE entries SET value = 0 WHERE id = 1", "a value that no client wrote"),
        ("DELETE FROM accounts WHERE id = 1", "missing or duplicated"),
        ("UPDATE entries SET account_id = 3 WHERE id = 2", "a wrong account_id"),
    ):
        await fetch(dsn, damage)
        assert problem in " ".join((await compare_rows(dsn, history))[1])
