"""A recovery script behaves like plain SQL under the operator's login, and refuses a privileged one."""

from __future__ import annotations

import asyncio
import subprocess
from pathlib import Path

import pytest

from holdfast.core.model.quoting import quote_literal
from holdfast.incident.forensics.lost.salvage.preamble import TRUST_OPTION, build_call, build_preamble
from tests.support.postgres.lab import PASSWORD, Lab

pytestmark = pytest.mark.live

QUOTED_PASSWORD = quote_literal(PASSWORD)
INSERT = "INSERT INTO public.t VALUES ('a')"


@pytest.fixture(autouse=True)
async def database(lab: Lab) -> None:
    await lab.primary("a")
    await run(lab, "postgres", f"CREATE ROLE tenant LOGIN PASSWORD {QUOTED_PASSWORD}")
    await run(lab, "postgres", "ALTER DATABASE postgres OWNER TO tenant")
    await run(lab, "tenant", "CREATE TABLE t (words text)")


async def run(lab: Lab, user: str, script: str, options: str = "", status: int = 0) -> str:
    """Run psql, check its exit status, and return its errors and warnings."""
    server = lab.settings_of("a")
    dsn = f"host={server.host} port={server.port} dbname=postgres user={user}"
    command = [lab.installation.get_program_path("psql"), "-Xq", "-v", "ON_ERROR_ROLLBACK=on", "-f", "-", dsn]
    environment = {"PGPASSWORD": PASSWORD, "PGOPTIONS": options}
    done = await asyncio.to_thread(subprocess.run, command, input=script.encode(), capture_output=True, env=environment)
    assert done.returncode == status, done.stderr
    return done.stderr.decode(errors="replace")


def build_script(*transactions: list[str]) -> str:
    lines = [build_preamble("postgres")]
    for statements in transactions:
        lines += ["BEGIN;", *(build_call("public", "t", statement) for statement in statements), "COMMIT;"]
    return "\n".join(lines)


def build_trigger(action: str, timing: str) -> str:
    return f"""
        CREATE FUNCTION fire_{timing}() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN {action}; RETURN NULL; END $$;
        CREATE CONSTRAINT TRIGGER fire_{timing} AFTER INSERT ON t DEFERRABLE INITIALLY {timing}
            FOR EACH ROW EXECUTE FUNCTION fire_{timing}();"""


async def test_privileged_login_changes_nothing_unless_the_operator_allows_it(lab: Lab) -> None:
    for setting in ("role=tenant", "session_authorization=tenant", TRUST_OPTION.removeprefix("-c ")):
        await run(lab, "tenant", f"ALTER DATABASE postgres SET {setting}")
    script = build_script([INSERT])
    privileges = ("SUPERUSER", "CREATEROLE", "REPLICATION", "NOINHERIT IN ROLE r0", "IN ROLE pg_write_server_files")
    for number, privilege in enumerate(privileges):
        role = f"r{number}"
        create = f"CREATE ROLE {role} LOGIN PASSWORD {QUOTED_PASSWORD} {privilege}; GRANT tenant TO {role}"
        assert not await run(lab, "postgres", create, "-c role=none")
        assert f"as privileged role {role}" in await run(lab, role, script, status=3)
    assert await lab.execute("a", "TABLE public.t") == []
    assert not await run(lab, "postgres", script, TRUST_OPTION)
    assert await lab.execute("a", "TABLE public.t") == [("a",)]


async def test_triggers_see_the_same_rows_as_with_plain_sql(lab: Lab) -> None:
    action = "INSERT INTO public.seen SELECT count(*) FROM public.t"
    triggers = build_trigger(action, "immediate") + build_trigger(action, "deferred")
    assert not await run(lab, "tenant", f"CREATE TABLE seen (n int); {triggers}")
    for script in (f"BEGIN; {INSERT}; {INSERT}; COMMIT;", build_script([INSERT, INSERT])):
        assert not await run(lab, "tenant", f"TRUNCATE t, seen;\n{script}")
        assert await lab.execute("a", "TABLE public.seen") == [(1,), (2,), (2,), (2,)]


async def test_every_statement_that_has_no_effect_is_reported(lab: Lab) -> None:
    setup = """
        ALTER DATABASE postgres SET client_min_messages = error;
        CREATE TABLE hidden (); ALTER TABLE hidden ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY"""
    assert not await run(lab, "tenant", setup)
    errors = await run(lab, "tenant", build_script([INSERT, "DELETE FROM public.hidden"], ["DELETE FROM public.t"]))
    assert "would be affected by row-level security" in errors
    assert 'no row of "public"."t" was changed' in errors


async def test_trigger_that_changes_the_session_cannot_alter_later_statements(lab: Lab, tmp_path: Path) -> None:
    assert not await run(lab, "tenant", build_trigger("DISCARD TEMP; SET client_encoding = GB18030", "deferred"))
    # In GB18030, the last byte of this currency sign begins a character of two bytes or, before a digit, four.
    values = ("€1", f"€' \\! touch {tmp_path}/escaped #")
    inserts = [[f"INSERT INTO public.t SELECT {quote_literal(value)}"] for value in values]
    assert not await run(lab, "tenant", build_script([INSERT], *inserts))
    assert await lab.execute("a", "TABLE public.t") == [(value,) for value in ("a", *values)]
    assert not (tmp_path / "escaped").exists()
