"""The counts of the errors that clients receive."""

import psycopg
import pytest
from structlog.testing import capture_logs

from holdfast.core.model.client_errors import OTHER
from holdfast.core.sql.fingerprint import fingerprint
from tests.support.metrics import parsed
from tests.support.proxy.cluster import Cluster, Pair
from tests.support.proxy.servers import Server
from tests.support.proxy.standby_reads import AUTO, wait_for_standby_read

pytestmark = pytest.mark.live


@pytest.mark.parametrize("pool_mode", ["session", "transaction"])
async def test_each_failure_is_counted_once_without_values(
    cluster: Cluster, shared_primary: Server, pool_mode: str
) -> None:
    await cluster.serve(shared_primary, 1)
    proxy = await cluster.start(pool_mode=pool_mode)
    async with await cluster.connect() as session:
        for prepare in (False, True, True):
            await session.execute("select 1 / %s", (1,), prepare=prepare)
            with pytest.raises(psycopg.errors.DivisionByZero):
                await session.execute("select 1 / %s", (0,), prepare=prepare)
        with pytest.raises(psycopg.errors.SyntaxError):
            await session.execute("select 'it's private'")
        await session.execute("begin")
        for _ in range(3):
            with pytest.raises(psycopg.Error):
                await session.execute("select 'private'::int")
        await session.execute("rollback")
    for login in ({"password": "private"}, {"user": "private", "dbname": "private"}):
        with pytest.raises(psycopg.OperationalError):
            await cluster.connect(read=False, **login)
    status = proxy.errors.status()
    assert {
        (e["database"], e["sqlstate"], e["recent"], str(e["example"]).split(" (")[0]) for e in status["errors"]
    } == {
        ("app", "22012", 3, f"user app, query {fingerprint(b'select 1 / $1').id}"),
        ("app", "42601", 1, "user app"),
        ("app", "22P02", 1, f"user app, query {fingerprint(b'select 1::int').id}"),
        ("app", "28P01", 1, "user app"),
        (OTHER, "28P01", 1, ""),
    }
    assert status["transactions"]["app"]["recent"] >= 8
    assert parsed(proxy.metrics().decode())["proxy_client_errors_total", "app", "22012"] == 3


async def test_reads_on_standbys_count_as_transactions(pair: Pair) -> None:
    async with await pair.cluster.connect(options=AUTO) as session:
        await wait_for_standby_read(pair, session)
        before = pair.proxy.errors.status()["transactions"]["app"]["recent"]
        for _ in range(20):
            await wait_for_standby_read(pair, session)
    assert pair.proxy.errors.status()["transactions"]["app"]["recent"] >= before + 20


async def test_public_status_reveals_neither_roles_nor_statements(cluster: Cluster, shared_primary: Server) -> None:
    await cluster.serve(shared_primary, 1)
    proxy = await cluster.start()
    for user in ("app", "missing"):
        with pytest.raises(psycopg.OperationalError):
            await cluster.connect(user=user, password="wrong")
    assert [(e["database"], e["recent"], e["example"]) for e in proxy.errors.status()["errors"]] == [(OTHER, 2, "")]
    async with await cluster.connect() as session:
        with capture_logs() as logs:
            for _ in range(2):
                with pytest.raises(psycopg.errors.UndefinedTable):
                    await session.execute("select 'private' from layoffs")
                proxy.errors.advance()
    (line,) = (line for line in logs if line["event"] == "statement.failed")
    assert line["query"] == "select ? from layoffs"
    assert line["query_id"] in str(proxy.status())
    assert "layoffs" not in str(proxy.status())
