"""The documented restore of a plain pgBackRest repository gives a server that can be adopted."""

import pytest

from holdfast.features.adopt.queries import RunningServer
from holdfast.features.adopt.rules import check_primary, check_server
from holdfast.postgres.admin import connect_admin
from tests.extended.features.backup.test_restore import run_restore
from tests.support.backup.plain import Shell
from tests.support.postgres.fixtures import installation, lab, template
from tests.support.postgres.lab import Lab
from tests.support.project_files import read_commands

__all__ = ["installation", "lab", "template"]
pytestmark = [pytest.mark.live, pytest.mark.timeout(300)]


PLAIN_SOURCE = """
initdb --username=postgres --auth=trust --no-sync
cat >>$PGDATA/postgresql.conf <<END
listen_addresses = ''
unix_socket_directories = '$PWD'
archive_mode = on
archive_command = 'pgbackrest archive-push %p'
synchronous_standby_names = 'former'
END
echo '{"ttl": 30}' >$PGDATA/patroni.dynamic.json
export PGOPTIONS='-c synchronous_commit=local'
pg_ctl start --log=source.log
pgbackrest stanza-create
psql -c 'CREATE TABLE t AS SELECT 1 AS n'
pgbackrest backup --type=full --start-fast
psql -c 'INSERT INTO t VALUES (2)'
pgbackrest check
pg_ctl stop
rm -r $PGDATA
"""


PLAIN_RESULT = """
while [ $(psql -Atc 'SELECT pg_is_in_recovery()') = t ]; do sleep 0.1; done
psql -Atc "SELECT array_agg(n ORDER BY n), current_setting('archive_mode') FROM t"
"""


async def test_repository_of_plain_pgbackrest_is_refused_and_the_documented_commands_restore_it(lab: Lab) -> None:
    shell = Shell(lab)
    data_dir = shell.locate("plain")
    repository = shell.home / "repository"
    options = {"CONFIG": "/dev/null", "STANZA": "main", "LOG_LEVEL_FILE": "off", "LOCK_PATH": shell.home / "lock"}
    options |= {"PG1_PATH": data_dir, "PG1_SOCKET_PATH": shell.home, "REPO1_PATH": repository}
    shell.variables |= {f"PGBACKREST_{name}": str(value) for name, value in options.items()}
    shell.variables |= {"PGDATA": str(data_dir), "PGHOST": str(shell.home), "PGUSER": "postgres"}
    await shell.run(PLAIN_SOURCE)
    assert await run_restore(lab, "--from", repository, "--dir", lab.root / "new") == (1, None)

    (script,) = read_commands("admin/restore.md", "Restoring backups of plain pgBackRest")
    await shell.run(script)
    assert await shell.run(PLAIN_RESULT) == "{1,2}|off"

    instance = lab.server("plain").instance
    async with await connect_admin(f"host={shell.home} user=postgres") as connection:
        facts = await RunningServer(instance, connection).read_facts()
    assert check_server(facts) + check_primary(facts, ("plain", "standby"), missing_slots=1) == []
    assert facts.get_value("synchronous_standby_names") == ""
