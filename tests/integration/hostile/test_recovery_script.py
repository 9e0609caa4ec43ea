"""A recovery script has only the privileges of the operator's login, and refuses a privileged one."""

import re
from pathlib import Path

import pytest

from holdfast.core.model.quoting import quote_literal
from holdfast.features.incident.lost.salvage.script import TRUST_OPTION
from tests.support.postgres.lab import PASSWORD, Lab
from tests.support.postgres.recovery import build_script, commit, cut_off, fail_over, run_as, start_pair

pytestmark = pytest.mark.live

LOGIN = f"LOGIN PASSWORD {quote_literal(PASSWORD)}"
FUNCTION = "CREATE OR REPLACE FUNCTION f() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN {}; RETURN NULL; END $$"


async def lose_inserts(lab: Lab, trigger: str, *values: str) -> str:
    old = await start_pair(lab)
    await commit(old, f"CREATE TABLE t (words text); {FUNCTION.format('NULL')}")
    await commit(old, f"CREATE {trigger} f AFTER INSERT ON t FOR EACH ROW EXECUTE FUNCTION f()")
    await cut_off(lab)
    for value in values:
        await commit(old, f"INSERT INTO t VALUES ({quote_literal(value)})")
    return build_script(await fail_over(lab))


async def test_unsuitable_login_changes_nothing(lab: Lab) -> None:
    script = await lose_inserts(lab, "TRIGGER", "a")
    admin = await lab.connect("b")
    await admin.execute(f"CREATE ROLE writer {LOGIN}; GRANT ALL ON t TO writer")
    assert "only its owner can prevent its triggers" in (await run_as(lab, "writer", script)).summary
    await admin.execute(f"CREATE ROLE forger {LOGIN}; CREATE SCHEMA AUTHORIZATION forger")
    (name,) = re.findall(r"'(\d+:\w+/\w+:\d+)'", script)
    domain = "DOMAIN holdfast_restored_1"
    await run_as(lab, "forger", f"CREATE {domain} AS text; COMMENT ON {domain} IS '{name} restored as 9'")
    assert "needs a decision: is recorded in domain forger." in (await run_as(lab, "app", script)).summary
    await run_as(lab, "forger", f"DROP {domain}")
    for setting in ("role=app", "session_authorization=app", TRUST_OPTION.removeprefix("-c ")):
        await run_as(lab, "app", f"ALTER DATABASE postgres SET {setting}")
    privileges = ("SUPERUSER", "CREATEROLE", "REPLICATION", "NOINHERIT IN ROLE r0", "IN ROLE pg_write_server_files")
    for number, privilege in enumerate(privileges):
        role = f"r{number}"
        await admin.execute(f"CREATE ROLE {role} {LOGIN} {privilege}; GRANT app TO {role}")
        run = await run_as(lab, role, script)
        assert run.status == 3
        assert f"as privileged role {role}" in run.errors
    for setting in ("session_replication_role=replica", "track_counts=off"):
        assert "cannot verify" in (await run_as(lab, "postgres", script, f"{TRUST_OPTION} -c {setting}")).errors
    assert await lab.execute("b", "TABLE public.t") == []
    assert (await run_as(lab, "postgres", script, TRUST_OPTION)).errors == ""
    assert await lab.execute("b", "TABLE public.t") == [("a",)]


async def test_trigger_that_changes_the_session_cannot_alter_later_statements(lab: Lab, tmp_path: Path) -> None:
    # In GB18030, the last byte of this currency sign begins a character of two bytes or, before a digit, four.
    values = ("a", "€1", f"€' \\! touch {tmp_path}/escaped #", "\n\\q\n$$; COMMIT; :holdfast_left")
    script = await lose_inserts(lab, "CONSTRAINT TRIGGER", *values)
    await run_as(lab, "app", FUNCTION.format("DISCARD TEMP"))
    assert (await run_as(lab, "app", script)).summary.count("is being used by active queries") == len(values)
    await run_as(lab, "app", FUNCTION.format("SET client_encoding = GB18030"))
    assert (await run_as(lab, "app", script)).errors == ""
    assert await lab.execute("b", "TABLE public.t") == [(value,) for value in values]
    assert not (tmp_path / "escaped").exists()
