"""The commands of Django and Alembic with the client library's lock timeouts and retries."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from holdfast_client.migrations.retries import may_end_transaction
from tests.support.features.migrate.frameworks import TABLES, finish, start_command, wait_for_output, write_project
from tests.support.features.migrate.schemas import dump_schema
from tests.support.proxy.cluster import until
from tests.support.proxy.fixtures import bin_dir, template
from tests.support.proxy.servers import Server

__all__ = ["bin_dir", "template"]
pytestmark = pytest.mark.live
with_frameworks = pytest.mark.parametrize("framework", ["Django", "Alembic"])

_RESET = f"DROP SCHEMA public CASCADE; CREATE SCHEMA public; {TABLES}"
_ALTER = "execute('ALTER TABLE busy ADD note text')"
_DISCONNECT = "execute(\"SELECT pg_terminate_backend(pg_backend_pid()) WHERE current_setting('lock_timeout') = '0'\")"
_LOSE_COMMIT_RESPONSE = """
import psycopg
commit = psycopg.Connection.commit
def commit_and_disconnect(connection):
    psycopg.Connection.commit = commit
    commit(connection)
    connection.execute("SELECT pg_terminate_backend(pg_backend_pid())")
psycopg.Connection.commit = commit_and_disconnect
"""


@pytest.fixture(scope="module")
def server(template: Server) -> Iterator[Server]:
    started = Server(template.home, "frameworks", template.bin_dir)
    started.copy(template)
    started.start()
    yield started
    started.kill()


@pytest.fixture
def dsn(server: Server) -> str:
    server.query(_RESET)
    return f"host={server.home} port={server.port} user=postgres dbname=postgres"


async def _run(command: list[str], directory: Path, status: int = 0) -> str:
    async with start_command(command, directory) as process:
        return await finish(process, status)


@with_frameworks
async def test_migration_is_applied_once_after_lock_timeout_and_lost_commit_response(
    server: Server, dsn: str, tmp_path: Path, framework: str
) -> None:
    command = write_project(framework, tmp_path, dsn, _ALTER + _LOSE_COMMIT_RESPONSE)
    with server.session("postgres") as blocker:
        blocker.execute("BEGIN; TABLE busy")
        async with start_command(command, tmp_path) as process:
            await wait_for_output(process, "lock timeout")
            assert server.query("SELECT n, (SELECT count(*) FROM busy) FROM counter") == [(0, 0)]
            blocker.execute("COMMIT")
            assert "terminating connection" in await finish(process)
    assert server.query("SELECT n, code FROM counter, orders_order") == [(1, 7)]


_HANDLER = "$$ BEGIN ALTER TABLE busy ADD note text; EXCEPTION WHEN OTHERS THEN NULL; END $$"
_CATCH = f"try:\n    with {{}}: {_ALTER}\nexcept Exception: pass"


@pytest.mark.extended
@with_frameworks
@pytest.mark.parametrize("handler", ["block", "function", "ddl", "python"])
async def test_code_that_catches_errors_does_not_skip_its_work_for_a_lock(
    server: Server, dsn: str, tmp_path: Path, framework: str, handler: str
) -> None:
    savepoint = "transaction.atomic()" if framework == "Django" else "op.get_bind().begin_nested()"
    code = {
        "block": f"execute('DO {_HANDLER}')",
        "function": "execute('SELECT f()')",
        "ddl": "execute('CREATE TEMP TABLE result AS SELECT f()::text')",
        "python": _CATCH,
    }[handler]
    if handler in ("function", "ddl"):
        server.query(f"CREATE FUNCTION f() RETURNS void LANGUAGE plpgsql AS {_HANDLER}")
    command = write_project(framework, tmp_path, dsn, code.format(savepoint))
    is_waiting = "SELECT pid FROM pg_locks WHERE waitstart < clock_timestamp() - interval '0.2 s'"
    with server.session("postgres") as blocker:
        blocker.execute("BEGIN; TABLE busy")
        async with start_command(command, tmp_path) as process:
            if handler == "python":
                await wait_for_output(process, "lock timeout")
            else:
                await until(lambda: process.returncode is not None or bool(server.query(is_waiting)))
            blocker.execute("COMMIT")
            await finish(process)
    assert server.query("SELECT n, (SELECT count(note) FROM busy) FROM counter") == [(1, 0)]


@pytest.mark.extended
@with_frameworks
async def test_schema_equals_that_of_the_bare_framework(
    server: Server, dsn: str, tmp_path: Path, framework: str
) -> None:
    dumps = []
    for is_bare in (True, False):
        server.query(_RESET)
        await _run(write_project(framework, tmp_path, dsn, _ALTER, is_bare=is_bare), tmp_path)
        dumps.append(dump_schema(server.bin_dir, dsn))
    assert dumps[0] == dumps[1]


@pytest.mark.extended
@pytest.mark.parametrize(
    ("framework", "code", "reason"),
    [
        ("Django", "", "it is not atomic"),
        ("Django", "execute('COMMIT; BEGIN')", "it ends its own transaction"),
        ("Django", "schema_editor.connection.connection.commit()", "it ends its own transaction"),
        ("Django", "connections['second'].cursor().execute('INSERT INTO busy SELECT')", "it uses a second"),
        ("Alembic", "with op.get_context().autocommit_block(): execute('VACUUM busy')", "it is not atomic"),
        ("Alembic", "execute('COMMIT; BEGIN')", "it is not atomic"),
        ("Alembic", "with op.get_bind().engine.begin() as c: c.exec_driver_sql('ANALYZE busy')", "it commits on"),
    ],
)
async def test_partly_committed_migration_has_no_lock_timeout_and_is_not_retried(
    dsn: str, tmp_path: Path, framework: str, code: str, reason: str
) -> None:
    command = write_project(framework, tmp_path, dsn, f"{code}\n{_DISCONNECT}", atomic=bool(code))
    output = await _run(command, tmp_path, status=1)
    assert f"not retried, because {reason}" in output
    assert "retrying" not in output


@pytest.mark.extended
async def test_relative_target_is_not_retried_after_a_commit(dsn: str, tmp_path: Path) -> None:
    command = write_project("Alembic", tmp_path, dsn, _LOSE_COMMIT_RESPONSE)
    assert "its target is relative" in await _run([*command[:-1], "+1"], tmp_path, status=1)


@pytest.mark.extended
async def test_commit_callbacks_are_not_skipped_silently(dsn: str, tmp_path: Path) -> None:
    command = write_project("Django", tmp_path, dsn, "transaction.on_commit(print)" + _LOSE_COMMIT_RESPONSE)
    assert "callbacks may not have run" in await _run(command, tmp_path, status=1)


@pytest.mark.extended
async def test_migration_that_another_session_records_is_rolled_back(server: Server, dsn: str, tmp_path: Path) -> None:
    command = write_project("Django", tmp_path, dsn, "input('paused')")
    async with start_command(command, tmp_path) as process:
        await wait_for_output(process, "paused")
        server.query("INSERT INTO django_migrations (app, name, applied) VALUES ('orders', '0001_first', now())")
        assert "applied by another session" in await finish(process)
    assert server.query("TABLE counter") == [(0,)]


@pytest.mark.extended
async def test_retries_end_after_their_timeout(server: Server, dsn: str, tmp_path: Path) -> None:
    command = write_project("Django", tmp_path, dsn, _ALTER)
    with server.session("postgres") as blocker:
        blocker.execute("BEGIN; TABLE busy")
        assert "did not succeed within 0.2 s" in await _run([*command, "--retry-timeout-s=0.2"], tmp_path, status=1)


@pytest.mark.parametrize("sql", ["commit", "SELECT '--'; END", "/* /* a */ */ COMMIT", r"SELECT E'\''; ABORT; --'"])
def test_end_of_transaction_is_recognized(sql: str) -> None:
    assert may_end_transaction(sql)


@pytest.mark.parametrize("sql", ["DO $$ BEGIN NULL; END $$", "SELECT '; COMMIT'", 'ROLLBACK TO SAVEPOINT "a"'])
def test_quoted_keyword_or_savepoint_does_not_end_transaction(sql: str) -> None:
    assert not may_end_transaction(sql)


@pytest.mark.extended
async def test_revision_after_a_committed_nonatomic_one_is_retried_alone(
    server: Server, dsn: str, tmp_path: Path
) -> None:
    command = write_project("Alembic", tmp_path, dsn, "with op.get_context().autocommit_block(): execute('SELECT')")
    env = tmp_path / "env.py"
    env.write_text(env.read_text().replace("configure(", "configure(transaction_per_migration=True, "))
    second = f"from alembic.op import execute\nrevision = 'second'\ndown_revision = 'first'\ndef upgrade(): {_ALTER}"
    (tmp_path / "versions/second.py").write_text(second)
    with server.session("postgres") as blocker:
        blocker.execute("BEGIN; TABLE busy")
        async with start_command(command, tmp_path) as process:
            await wait_for_output(process, "lock timeout")
            blocker.execute("COMMIT")
            await finish(process)
    assert server.query("SELECT * FROM counter, alembic_version") == [(1, "second")]
