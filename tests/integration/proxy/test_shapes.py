"""Prepared statements after schema changes: the proxy answers as a direct connection does."""

import pytest

from holdfast.core.pgwire import messages as m
from holdfast.proxy.session.state_copy import copy_session_state
from tests.support.proxy.cluster import until
from tests.support.proxy.differential import (
    SYNC,
    RawClient,
    Response,
    ThreeNodeCluster,
    execute,
    parse,
    servers,
    sqlstates,
    trio,
    values,
)

__all__ = ["servers", "trio"]
pytestmark = pytest.mark.live

TABLE = "drop table if exists t; create table t as select 1 as id, 10 as debt, 'x'::varchar(5) as note"
SELECT = "select *, debt from t where id = $1"
RUN = execute("s", "1") + SYNC
CHANGES = {
    "alter table t drop note": ["0A000"],
    "alter table t add extra int": ["0A000"],
    "alter table t rename note to remark": ["0A000"],
    "alter table t alter debt type bigint": ["0A000"],
    "alter table t alter note type varchar(9)": ["0A000"],
    "alter table t drop debt": ["42703"],
    "drop table t": ["42P01"],
    TABLE: [],
}
FORMS: dict[str, tuple[bytes | str, bytes | str]] = {
    "named": (parse("s", SELECT) + SYNC, RUN),
    "described": (parse("s", SELECT) + m.describe_statement(b"s") + RUN, m.describe_statement(b"s") + RUN),
    "unnamed": (parse("", SELECT) + SYNC, execute("", "1") + SYNC),
    "sql": (f"prepare s as {SELECT}", "execute s(1)"),
}


async def connect_all(trio: ThreeNodeCluster) -> list[RawClient]:
    trio.run(TABLE)
    return [await trio.connect(trio.servers[0].port), await trio.connect(), await trio.connect()]


async def compare(clients: list[RawClient], *batches: bytes | str) -> Response:
    responses = [await client.send(*batches) for client in clients]
    for fields in (fields for response in responses for kind, fields in response if kind == "E"):
        if batches == ("execute s(1)",):  # PostgreSQL reports a position in the text of the earlier PREPARE
            fields.pop("P", None)
        if fields["C"] == b"25P02":  # raised by the proxy's Parse instead of the client's Bind
            del fields["R"]
    if sqlstates(responses[0]):  # PostgreSQL describes the parameters before it notices the change
        responses = [[message for message in response if message[0] != "t"] for response in responses]
    for response in responses[1:]:
        assert response == responses[0], batches
    return responses[0]


@pytest.mark.parametrize("form", FORMS)
async def test_changed_statement_fails_for_every_client_until_change_is_undone(
    trio: ThreeNodeCluster, form: str
) -> None:
    clients, (prepare, run) = await connect_all(trio), FORMS[form]
    await compare(clients, prepare)
    await compare(clients, run)
    for change, expected in CHANGES.items():
        trio.servers[0].query(change, "app")
        assert sqlstates(await compare(clients, run)) == expected
        await trio.replace_connections()
        assert sqlstates(await compare(clients, run)) == expected
        trio.servers[0].query(TABLE, "app")
        assert values(await compare(clients, run)) == ["1"]


async def test_changed_statement_is_not_executed_and_aborts_transaction(trio: ThreeNodeCluster) -> None:
    clients = await connect_all(trio)
    insert = "insert into t select nextval('q') * $1 returning *"
    await compare(clients[:1], "drop sequence if exists q; create sequence q")
    await compare(clients, parse("s", insert) + SYNC, f"prepare p as {insert}")
    await trio.replace_connections()
    trio.run("alter table t drop note")
    response = await compare(clients, "begin", RUN, RUN, "commit", "select 1; execute p(1)", "explain execute p(1)")
    assert sqlstates(response) == ["0A000", "25P02", "0A000", "0A000"]
    assert values(await compare(clients, "select is_called from q")) == ["f"]
    assert values(await compare(clients, "deallocate p", "deallocate s", parse("s", SELECT) + SYNC, RUN)) == ["1"]


async def test_old_and_new_clients_keep_their_own_shapes(trio: ThreeNodeCluster) -> None:
    old, new = await connect_all(trio), await connect_all(trio)
    prepare = parse("s", SELECT) + parse("typed", "select debt from t where id = $1") + SYNC
    await compare(old, prepare)
    trio.run("alter table t alter id type bigint")
    await trio.replace_connections()
    await compare(new, prepare, RUN)
    large = execute("typed", str(2**40)) + SYNC
    for _ in range(2):
        assert sqlstates(await compare(old, RUN) + await compare(old, large)) == ["0A000", "22003"]
        assert values(await compare(new, RUN) + await compare(new, large)) == ["1"]


async def test_search_path_that_changes_shape_fails_until_reset(trio: ThreeNodeCluster) -> None:
    clients = await connect_all(trio)
    trio.run("create schema if not exists o; create table if not exists o.t (debt int, id int)")
    await compare(clients, parse("s", SELECT) + RUN)
    assert sqlstates(await compare(clients, "set search_path = o", RUN)) == ["0A000"]
    await trio.replace_connections()
    assert sqlstates(await compare(clients, RUN)) == ["0A000"]
    assert values(await compare(clients, "reset search_path", RUN)) == ["1"]


async def test_standby_does_not_return_another_shape(trio: ThreeNodeCluster) -> None:
    trio.run(TABLE)
    routed, reader = await trio.connect(options="-c holdfast.route=auto"), await trio.connect(trio.cluster.read_port)
    counters = trio.proxy.replicas.counters
    await compare([routed, reader], parse("s", SELECT) + SYNC)
    trio.run("alter table t drop note")

    async def was_tried_on_standby() -> bool:
        assert sqlstates(await compare([routed, reader], RUN)) == ["0A000"]
        return counters.retried_on_primary > 0

    await until(was_tried_on_standby)
    await trio.replace_connections()
    await was_tried_on_standby()


async def test_shapes_are_copied_to_the_session_in_another_cluster(trio: ThreeNodeCluster) -> None:
    trio.run(TABLE)
    before, after = await trio.connect(), await trio.connect()
    await before.send(parse("s", SELECT) + SYNC)
    await trio.replace_connections()
    source, destination = trio.proxy._sessions.values()
    copy_session_state(source, destination)
    trio.run("alter table t drop note")
    assert sqlstates(await after.send(RUN)) == ["0A000"]


@pytest.mark.parametrize("trio", ["transaction"], indirect=True)
async def test_server_lost_during_verification_is_invisible(trio: ThreeNodeCluster) -> None:
    direct, client, _ = await connect_all(trio)
    await client.send(parse("s", "update t set debt = debt + $1 returning debt") + SYNC)
    await trio.replace_connections()
    await direct.send("begin; lock t")
    client.writer.write(RUN)
    await until(lambda: bool(trio.servers[0].query("select 1 from pg_locks where not granted")))
    (server,) = (
        proxy_session.server for proxy_session in trio.proxy._sessions.values() if proxy_session.server is not None
    )
    server.abort("test")
    await direct.send("commit")
    assert values(await client.read()) == ["11"]
