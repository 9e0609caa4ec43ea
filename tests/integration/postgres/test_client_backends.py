"""The sessions that a drain sees on a real server."""

import pytest
from psycopg import AsyncConnection

from holdfast.postgres.client_backends import list_client_backends
from tests.support.postgres.lab import PASSWORD, Lab

pytestmark = pytest.mark.live


async def test_backups_are_listed(lab: Lab) -> None:
    server = await lab.primary()
    async with await lab.connect("a") as idle:
        await idle.execute("SET application_name = 'pgBackRest [backup]'")
        sender = await AsyncConnection.connect(
            idle.info.dsn, password=PASSWORD, replication="database", application_name="pg_basebackup"
        )
        try:
            sender.pgconn.send_query(b"BASE_BACKUP")  # it cannot finish, because its output is not read
            await lab.until_rows("a", "SELECT 1 FROM pg_stat_progress_basebackup")
            backends = await list_client_backends(server.instance.get_session("work").fetch)
        finally:
            await sender.close()
    has_work = {backend.application: backend.work_start is not None for backend in backends}
    assert has_work["pg_basebackup"]
    assert not has_work["pgBackRest [backup]"]
