"""Django and Alembic projects that are set up and run as the manual describes."""

import asyncio
import contextlib
import os
import re
import sys
import textwrap
from collections.abc import AsyncIterator
from pathlib import Path

from psycopg.conninfo import conninfo_to_dict

from tests.support.project_files import ROOT

TABLES = "CREATE TABLE counter AS SELECT 0 AS n; CREATE TABLE busy ()"
"""The tables that the migration expects. It creates a table with an index, increments ``n`` and runs a test's code."""

_MANAGE = """
import os
from django.core.management import execute_from_command_line
os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
execute_from_command_line()
"""
_DJANGO_MIGRATION = """
from django.db import connections, migrations, models, transaction

def forwards(apps, schema_editor):
    execute = schema_editor.execute
    apps.get_model("orders", "Order").objects.create(id=1, code=7)
    execute("UPDATE counter SET n = n + 1")
{code}

class Migration(migrations.Migration):
    atomic = {atomic}
    fields = [("id", models.IntegerField(primary_key=True)), ("code", models.IntegerField(db_index=True))]
    operations = [migrations.CreateModel("Order", fields), migrations.RunPython(forwards)]
"""
_ENV = """
import sqlalchemy as sa
from alembic import context

def run_migrations_online():
    engine = sa.create_engine("postgresql+psycopg://", connect_args={options!r}, poolclass=sa.NullPool)
    with engine.connect() as connection:
        context.configure(connection=connection)
        with context.begin_transaction():
            context.run_migrations()

"""
_REVISION = """
import sqlalchemy as sa
from alembic import op

revision = "first"
down_revision = None

def upgrade():
    execute = op.execute
    table = op.create_table("orders_order", sa.Column("id", sa.Integer), sa.Column("code", sa.Integer, index=True))
    op.bulk_insert(table, [dict(id=1, code=7)])
    execute("UPDATE counter SET n = n + 1")
{code}
"""


def _read_example(framework: str, language: str) -> str:
    page = (ROOT / "docs/admin/migration-frameworks.md").read_text()
    match = re.search(rf"## {framework}\n.*?```{language}\n(.*?)```", page, re.DOTALL)
    assert match is not None
    return match[1]


def write_project(
    framework: str, directory: Path, dsn: str, code: str, *, atomic: bool = True, is_bare: bool = False
) -> list[str]:
    """Write a project whose migration ends with ``code``, and return its command. ``is_bare`` omits the library."""
    options = conninfo_to_dict(dsn)
    setup = _read_example(framework, "python")
    code = textwrap.indent(code, "    ")
    if framework == "Django":
        database = {"ENGINE": "django.db.backends.postgresql", "NAME": options.pop("dbname"), "OPTIONS": options}
        settings = f"DATABASES = dict(default={database}, second={database})\nINSTALLED_APPS = ['orders']\n"
        files = {
            "manage.py": _MANAGE,
            "settings.py": settings + ("" if is_bare else setup),
            "orders/__init__.py": "",
            "orders/migrations/__init__.py": "",
            "orders/migrations/0001_first.py": _DJANGO_MIGRATION.format(code=code, atomic=atomic),
        }
    else:
        files = {
            "alembic.ini": "[alembic]\nscript_location = .\n",
            "env.py": _ENV.format(options=options) + ("run_migrations_online()" if is_bare else setup),
            "versions/first.py": _REVISION.format(code=code),
        }
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)
    program, *arguments = _read_example(framework, "sh").split()
    return [sys.executable, *([] if program == "python" else ["-m", program]), *arguments]


@contextlib.asynccontextmanager
async def start_command(command: list[str], directory: Path) -> AsyncIterator[asyncio.subprocess.Process]:
    """Start a project's command, with all its output in ``stdout``."""
    process = await asyncio.create_subprocess_exec(
        *command,
        cwd=directory,
        env={**os.environ, "PYTHONPATH": f"{ROOT / 'client/src'}:{directory}"},
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


async def wait_for_output(process: asyncio.subprocess.Process, text: str) -> None:
    assert process.stdout is not None
    try:
        await process.stdout.readuntil(text.encode())
    except asyncio.IncompleteReadError as error:
        raise AssertionError(error.partial.decode()) from None


async def finish(process: asyncio.subprocess.Process, status: int = 0) -> str:
    """Close the standard input, check the exit status, and return the remaining output."""
    output, _ = await process.communicate(b"\n")
    assert process.returncode == status, output.decode()
    return output.decode()
