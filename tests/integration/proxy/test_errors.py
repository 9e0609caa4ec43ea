"""Errors and notices of PostgreSQL: the proxy passes on what a direct connection receives."""

import pytest

from holdfast.proxy.endpoint.endpoint import EndpointKind
from tests.support.proxy.cluster import until
from tests.support.proxy.differential import Response, ThreeNodeCluster, servers, sqlstates, trio, values

__all__ = ["servers", "trio"]
pytestmark = pytest.mark.live


def reports(response: Response) -> Response:
    return [message for message in response if message[0] in ("E", "N", "closed")]


async def test_login_errors_and_notices_are_unchanged(trio: ThreeNodeCluster) -> None:
    trio.run("alter database postgres set default_text_search_config = 'missing'")
    logins = {"database": "missing"}, {"options": "-c work_mem=much"}, {"DateStyle": "x"}, {"database": "postgres"}
    for parameters in logins:
        direct, proxied = [await trio.connect(port, **parameters) for port in (trio.servers[0].port, 0)]
        assert reports(direct.greeting), parameters
        assert reports(proxied.greeting) == reports(direct.greeting)


async def test_connection_limit_error_is_forwarded_unchanged(trio: ThreeNodeCluster) -> None:
    settings = trio.proxy.settings
    trio.proxy.endpoints[EndpointKind.WRITE].configure(
        trio.cluster.settings(hold_timeout_ms=500, pool_mode=settings.proxy.pool_mode)
    )
    client = await trio.connect(user="app")
    await trio.replace_connections()
    trio.run("alter role app connection limit 0")
    try:
        direct = (await trio.connect(trio.servers[0].port, user="app")).greeting
        assert sqlstates(direct) == ["53300"]
        if settings.proxy.pool_mode == "session":
            assert (await trio.connect(user="app")).greeting == direct
        (_, error), *_ = await client.send("select 1")
        assert (error["C"], error["M"]) == (b"53300", direct[0][1]["M"])
    finally:
        trio.run("alter role app connection limit -1")

    async def is_served() -> bool:
        return not sqlstates(await client.send("select 1"))

    await until(is_served)


@pytest.mark.parametrize(
    "sql",
    ["begin; set idle_in_transaction_session_timeout = 50", "listen a; set idle_session_timeout = 200"],
)
async def test_session_timeout_ends_the_session_with_its_own_error(trio: ThreeNodeCluster, sql: str) -> None:
    direct, proxied = await trio.connect(trio.servers[0].port), await trio.connect()
    for client in (direct, proxied):
        assert not sqlstates(await client.send(sql))
    assert await proxied.read() == await direct.read()
    assert values(await (await trio.connect()).send("show idle_session_timeout")) == ["0"]
