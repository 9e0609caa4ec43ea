"""pg_stat_statements on a real server."""

import shlex

import pytest

from holdfast.core.model.errors import PostgresError
from holdfast.features.monitoring.pg_stat_statements import find_extension
from tests.support.postgres.lab import PARAMETERS, Lab
from tests.support.project_files import read_commands

pytestmark = pytest.mark.live


async def test_query_of_the_manual_shows_statements_but_no_passwords_on_a_new_server(lab: Lab) -> None:
    await lab.primary("a")
    client = await lab.connect("a")
    await client.execute("CREATE ROLE untracked PASSWORD 'secret'")
    for _ in range(10):
        await client.execute("SELECT pg_sleep(0.1)")
    (command,) = read_commands("admin/advice.md", "Top statements")
    rows = await (await client.execute(shlex.split(command)[-1].encode())).fetchall()
    assert (10, "SELECT pg_sleep($1)") in [(row[1], row[-1]) for row in rows]
    cursor = await client.execute("SELECT count(*) FROM pg_stat_statements WHERE query ~ 'secret'")
    assert await cursor.fetchall() == [(0,)]


@pytest.mark.extended
async def test_server_without_extension_names_the_fix(lab: Lab) -> None:
    primary = await lab.primary("a", parameters={**PARAMETERS, "shared_preload_libraries": "$libdir/plpgsql"})
    await lab.execute("a", "DROP EXTENSION pg_stat_statements")
    fixes = r"libraries='\$libdir/plpgsql,pg_stat_statements'`.*--rolling.*CREATE EXTENSION"
    with pytest.raises(PostgresError, match=fixes):
        await find_extension(primary.instance.get_session("test"))
