"""The copy that a rescue creates on the primary, and the SQL that puts its rows back."""

from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Any

import pytest

from holdfast.core.model.errors import BackupError, ConfigurationError
from holdfast.features.backup.rescue import source
from holdfast.features.backup.rescue.load import load_table, resolve_subject
from holdfast.features.backup.rescue.types import END_OF_DATA, EventKind, LoadRequest, RescuedTable
from holdfast.postgres.admin import connect_admin
from holdfast.postgres.session import Connection
from tests.support.postgres.fixtures import installation, lab, template
from tests.support.postgres.lab import Lab

__all__ = ["installation", "lab", "template"]
pytestmark = pytest.mark.live

ROWS = b"1\tkept\n2\tdeleted\n"


@pytest.fixture
async def primary(lab: Lab) -> AsyncIterator[Connection]:
    async with await connect_admin((await lab.primary()).instance.build_superuser_conninfo()) as connection:
        yield connection


async def load(primary: Connection, request: LoadRequest, *chunks: bytes, **changes: Any) -> RescuedTable:
    async def generate() -> AsyncIterator[bytes]:
        for chunk in chunks:
            yield chunk

    return await load_table(primary, replace(request, **changes), generate())


async def create_table(lab: Lab, primary: Connection, columns: str) -> LoadRequest:
    await lab.execute("a", f"DROP TABLE IF EXISTS public.t; CREATE TABLE public.t ({columns})")
    subject = await resolve_subject(primary, "T")
    return LoadRequest("postgres", subject, EventKind.TIME, await source.describe_table(primary, subject), "r", False)


async def test_printed_sql_brings_back_each_row_once(lab: Lab, primary: Connection) -> None:
    both = [(1, "kept"), (2, "deleted")]
    keep = "INSERT INTO public.t VALUES (1, 'kept')"
    for key, kind, change, rows, note in [
        ("PRIMARY KEY", EventKind.TIME, "INSERT INTO public.t VALUES (1, 'new')", [(1, "new"), both[1]], "leaves"),
        ("", EventKind.REWRITE, keep, both, "ADDS"),
        ("", EventKind.TRUNCATE, keep, [both[0], *both], None),
        ("", EventKind.TRUNCATE, "ALTER TABLE public.t DROP b", [(1,), (2,)], "lacks: b."),
        ("", EventKind.TIME, "DROP TABLE public.t", both, "CREATE TABLE"),
    ]:
        request = await create_table(lab, primary, f"a int {key}, b text")
        await lab.execute("a", f"DROP SCHEMA IF EXISTS r CASCADE; {change}")
        copy = await load(primary, request, ROWS, END_OF_DATA, kind=kind)
        await lab.execute("a", " ".join(copy.restore_sql))
        assert (copy.rows, await lab.execute("a", "TABLE public.t ORDER BY 1")) == (2, rows)
        assert [str(note) in text for text in copy.notes] == ([True] if note else [])


async def test_copy_is_created_only_from_a_complete_transfer_and_under_a_safe_name(
    lab: Lab, primary: Connection
) -> None:
    request = await create_table(lab, primary, "a int, b text")
    with pytest.raises(ConfigurationError, match="--dbname"):
        await resolve_subject(primary, "postgres.public.t")
    assert (await load(primary, request, check_only=True)).rows is None
    for chunks in ((), (ROWS,), (b"1\tends with \\\\.\n",)):
        with pytest.raises(BackupError, match="interrupted"):
            await load(primary, request, *chunks)
    assert await lab.execute("a", "SELECT to_regnamespace('r')") == [(None,)]
    assert (await load(primary, request, END_OF_DATA, into_schema="empty")).rows == 0
    await lab.execute("a", "CREATE SCHEMA r; CREATE SCHEMA theirs AUTHORIZATION pg_monitor")
    assert (await load(primary, request, *(bytes([byte]) for byte in ROWS + END_OF_DATA))).rows == 2
    for schema, problem in (("r", "already exists"), ("theirs", "no superuser")):
        with pytest.raises(BackupError, match=problem):
            await load(primary, request, END_OF_DATA, into_schema=schema)

    request = await create_table(lab, primary, "large oid")
    await lab.execute("a", "CREATE PUBLICATION everything FOR ALL TABLES")
    table = replace(request.table, has_inheritance_children=True)
    copy = await load(primary, request, END_OF_DATA, table=table, kind=EventKind.TRUNCATE, into_schema="published")
    assert all(word in note for word, note in zip(("large", "inherit", "everything"), copy.notes, strict=True))
    assert await lab.execute("a", "SELECT relpersistence FROM pg_class WHERE oid = 'published.t'::regclass") == [("u",)]


async def test_domain_is_replaced_by_its_base_type_and_referencing_tables_are_found(
    lab: Lab, primary: Connection
) -> None:
    await lab.execute("a", "CREATE DOMAIN positive AS int CHECK (VALUE > 0)")
    request = await create_table(lab, primary, "a positive PRIMARY KEY, b regclass, c text")
    copy = await load(primary, request, END_OF_DATA, kind=EventKind.TRUNCATE)
    assert [note.split()[1:5:3] for note in copy.notes] == [["a", "integer"], ["b", "text"]]
    await lab.execute(
        "a", "CREATE TABLE child (a int REFERENCES t ON DELETE CASCADE); CREATE TABLE o (a int REFERENCES t)"
    )
    (dependent,) = await source.list_referencing_tables(primary, request.subject)
    assert dependent.key is not None
    assert (dependent.table, dependent.key.parent, dependent.key.columns) == (
        ("public", "child"),
        ("public", "t"),
        ["a"],
    )
