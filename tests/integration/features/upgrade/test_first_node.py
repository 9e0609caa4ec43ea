"""The copy of a running primary that becomes the first node of the target.

pg_upgrade also converts to the same version, so this needs only one.
"""

from collections.abc import AsyncIterator
from dataclasses import replace

import pytest
from psycopg.conninfo import make_conninfo

from holdfast.core.model.errors import HostEnvironmentError, PostgresError
from holdfast.core.pgwire.scram import ITERATIONS, derive_keys
from holdfast.features.upgrade.inspection import COPY_ROLE, CopySource
from holdfast.features.upgrade.node import FirstNode
from holdfast.postgres.exemption import exempt
from holdfast.postgres.instance import Instance
from holdfast.postgres.wal.timelines import read_history
from tests.support.installations import oldest_and_newest, readable
from tests.support.postgres.lab import PARAMETERS, Lab
from tests.support.postgres.upgrades import build_settings

pytestmark = pytest.mark.live

TIMELINE = 21


@pytest.fixture
async def lab() -> AsyncIterator[Lab]:
    laboratory = Lab(readable(oldest_and_newest()[0]))
    try:
        yield laboratory
    finally:
        await laboratory.close()


async def test_copy_has_exactly_the_commits_before_its_lsn(lab: Lab) -> None:
    old = lab.installation
    hba = ("host all all 127.0.0.1/32 scram-sha-256", f"host replication {COPY_ROLE} 127.0.0.1/32 scram-sha-256")
    primary = await lab.primary(hba=hba, parameters=PARAMETERS | {"max_prepared_transactions": "2"})
    await lab.execute("a", "CREATE TABLE items AS SELECT 1 AS id")
    node = FirstNode(build_settings(lab, "b"), readable(oldest_and_newest()[-1]))
    await node.discard()
    await node.reset()
    with pytest.raises(HostEnvironmentError, match="is missing"):
        await node.install(pytest.fail)  # type: ignore[arg-type]
    dsn = make_conninfo(primary.instance.build_superuser_conninfo(), dbname="postgres")
    async with CopySource.open(dsn) as source:
        server = await source.read_server()
        assert (server.databases, server.configured["wal_recycle"]) == (
            ("postgres", "template1"),
            ("off", "holdfast.conf"),
        )
        with pytest.raises(PostgresError, match="has removed WAL"):
            await source.follow_copy()
        conninfo = node.store_credentials("127.0.0.1", lab.settings_of("a").port, "secret", None)
        with pytest.raises(HostEnvironmentError, match="is not empty"):
            await node.copy(old, conninfo, replace(server, tablespaces=(str(lab.root),)))
        with pytest.raises(PostgresError, match="pg_basebackup failed"):
            await node.copy(old, conninfo, server)
        await source.begin_copy(derive_keys("secret", b"salt", ITERATIONS).to_secret().to_stored())
        await node.copy(old, conninfo, server)
        assert await source.follow_copy() is None
        await lab.execute("a", "INSERT INTO items VALUES (2)")
        await lab.execute("a", "BEGIN; INSERT INTO items VALUES (3); PREPARE TRANSACTION 'open'")
        lsn = await source.mark_wal()
        await lab.execute("a", "COMMIT PREPARED 'open'")
        await node.recover(old, conninfo, lsn, {"max_prepared_transactions": "2"})
        await source.end_copy()
    assert await lab.execute("a", f"SELECT to_regrole('{COPY_ROLE}')") == [(None,)]
    await node.initialize(node.new, node.new_dir, server)
    await node.convert(old, server, {"work_mem": "invalid"})
    async with node.run_server(node.new, node.new_dir) as copy:
        assert await node.detach_from_source(copy, ["postgres"]) == []
    await node.complete(server, {"work_mem": "7MB"}, TIMELINE)
    assert not node.old_dir.exists()
    registered: list[int] = []

    async def register(instance: Instance, timeline: int) -> None:
        assert node.layout.restore_marker.exists()
        registered.append(timeline)
        if len(registered) == 1:
            raise InterruptedError

    with pytest.raises(InterruptedError):
        await node.install(register)
    for _ in range(2):
        await node.install(register)
    assert (registered, node.work_dir.exists(), node.layout.restore_marker.exists()) == (2 * [TIMELINE], False, False)
    assert [switch.timeline for switch in read_history(node.layout.wal_dir, TIMELINE) or ()] == [1]
    await node.reset()
    async with node.run_server(node.new, node.layout.data_dir) as result:
        session = await result.connect()
        query = f"""SELECT array_agg(id ORDER BY id), current_setting('work_mem'), to_regrole('{COPY_ROLE}'),
                          (SELECT count(*) FROM holdfast.epochs),
                          (SELECT count(*) FROM pg_stats WHERE tablename = 'items')
                      FROM public.items"""
        assert await (await session.execute(exempt(query).encode())).fetchall() == [([1, 2], "7MB", None, 0, 1)]
