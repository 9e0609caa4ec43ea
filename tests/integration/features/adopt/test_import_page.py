"""The commands with which the manual copies a database from another server."""

import asyncio
import os
import re
from pathlib import Path

import pytest
from psycopg.conninfo import make_conninfo

from holdfast.postgres.session import Connection
from tests.support.postgres.fixtures import lab, template
from tests.support.postgres.lab import Lab
from tests.support.project_files import ROOT, read_commands

__all__ = ["lab", "template"]

pytestmark = pytest.mark.live


async def test_owner_copies_rows_and_sequences_to_another_server(lab: Lab, tmp_path: Path) -> None:
    dsns = {}
    for name, owner in (("source", "master"), ("target", "app")):
        await lab.primary(name, hba=("host all all 127.0.0.1/32 scram-sha-256",))
        await lab.execute(name, f"CREATE ROLE {owner} LOGIN PASSWORD 'secret'")
        await lab.execute(name, f"CREATE DATABASE shop OWNER {owner}")
        port = lab.settings_of(name).port
        dsns[name.upper()] = make_conninfo(host="127.0.0.1", port=port, user=owner, password="secret", dbname="shop")
    async with await Connection.connect(dsns["SOURCE"], autocommit=True) as source:
        await source.execute("CREATE TABLE orders (id serial PRIMARY KEY); INSERT INTO orders DEFAULT VALUES")

    (script,) = read_commands("admin/import.md")
    variables = {"PATH": f"{lab.installation.bin_dir}{os.pathsep}{os.environ['PATH']}", **dsns}
    process = await asyncio.create_subprocess_exec("sh", "-ec", script, cwd=tmp_path, env=variables)
    assert await process.wait() == 0

    async with await Connection.connect(dsns["TARGET"], autocommit=True) as target:
        await target.execute("INSERT INTO orders DEFAULT VALUES")
        assert await (await target.execute("SELECT id FROM orders ORDER BY id")).fetchall() == [(1,), (2,)]


UNFINISHED_IMPORT = """
CREATE SUBSCRIPTION holdfast_import CONNECTION 'dbname=source' PUBLICATION holdfast_import
    WITH (connect = false, slot_name = NONE);
CREATE FUNCTION refuse_ddl() RETURNS event_trigger LANGUAGE plpgsql AS $$
BEGIN
    RAISE 'cannot run % during an import', TG_TAG;
END $$;
CREATE EVENT TRIGGER holdfast_import ON ddl_command_start EXECUTE FUNCTION refuse_ddl()
"""
"""The objects of version 0.3.0 that keep an imported database from being dropped."""


async def test_database_of_an_unfinished_import_can_be_dropped(lab: Lab) -> None:
    await lab.primary("a")
    await lab.execute("a", "CREATE DATABASE shop")
    step = (ROOT / "docs/admin/import.md").read_text().partition("\n3. ")[2].partition("\n4. ")[0]
    async with await lab.connect("a", dbname="shop") as connection:
        await connection.execute(UNFINISHED_IMPORT)
        for statement in re.findall(r"`((?:SET|DROP) [^`]+)`", step):
            await connection.execute(statement.encode())
    await lab.execute("a", "DROP DATABASE shop")
