"""Samples of sessions and locks, from scripted rows of pg_stat_activity and pg_locks."""

from typing import Any

import pytest

from holdfast.features.monitoring.activity import queries, rules, sampler
from holdfast.features.monitoring.activity.rules import CLIENT, PREPARED, BackendRow
from holdfast.features.monitoring.activity.types import ActivityInterval, QueryTime, StopRequest
from holdfast.features.monitoring.advisor.types import SlowExecution
from holdfast.postgres.config import REPLICATION_ROLE
from holdfast.postgres.session import APPLICATION_NAME
from tests.support.agent.context import fake, returning
from tests.support.simulated_time import in_simulated_time

ROW = BackendRow(1, "then", CLIENT, "app", "shop", 1000, "select 1", application="web", state="active", wait="CPU")
WAITER = ROW._replace(pid=2, wait="Lock:relation")
LOCK = (2, "ShareLock", "relation", 9, 2000, [1], None)


class Server:
    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.rows: list[BackendRow] = []
        self.idle: list[BackendRow] = []
        self.locks: list[tuple[Any, ...]] = []
        self.signals: list[bool] = []
        self.slow: list[SlowExecution] = []
        self.now_ms = 0
        names = fake(describe=returning(lambda keys: dict.fromkeys(keys, "t")))
        session = fake(fetch=returning(self._answer), list_pids=list)
        monkeypatch.setattr(sampler, "RelationNames", lambda instance: names)
        monkeypatch.setattr(sampler, "monotonic_ms", lambda: self.now_ms)
        self.sampler = sampler.ActivitySampler(fake(node="n1", get_session=lambda *_, **__: session), self.slow.extend)

    def _answer(self, query: str, parameters: Any = (), **options: object) -> list[Any]:
        if query == queries._BACKENDS_QUERY:
            return self.rows + [row for row in self.idle if row.pid in parameters[0]]
        if query == queries._PREPARED_QUERY:
            return [(-5, "", PREPARED, "app", "shop", 9000, "g1")]
        if query == queries._LOCKS_QUERY:
            return self.locks
        assert options == {"as_superuser": True}
        return [(self.signals.pop(),)]

    async def sample(self, *changes: dict[str, Any]) -> ActivityInterval:
        self.rows = [ROW._replace(pid=pid, **fields) for pid, fields in enumerate(changes, 1)]
        return await self.sampler.sample(27, 2)


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Server:
    return Server(monkeypatch)


@in_simulated_time
async def test_sample_has_the_load_of_all_but_idle_sessions_and_agents(server: Server) -> None:
    ignored: list[dict[str, Any]] = [
        {"wait": ""},
        {"is_own": True, "application": APPLICATION_NAME},
        {"is_own": True, "user": REPLICATION_ROLE},
    ]
    counted: list[dict[str, Any]] = [
        {},
        {"query": "select 2"},
        {"wait": "IO:x", "application": APPLICATION_NAME},
        {"is_own": True},
    ]
    statement = QueryTime("shop", "app", "select ?", {"CPU": 4, "IO:x": 2})
    clients_s = {"user": {"app": 8}, "application": {"web": 6, APPLICATION_NAME: 2}, "database": {"shop": 8}}
    expected = ActivityInterval("n1", 20, 2, {"CPU": 6, "IO:x": 2}, (statement,), (), clients_s)
    assert await server.sample(*ignored, *counted) == expected


@pytest.mark.parametrize(
    ("changes", "texts"),
    [
        ([{"query": "a;\n", "query_id": 1}, {"query": "b", "query_id": 1}], 1),
        ([{"query": "a; c", "query_id": 1}, {"query": "b", "query_id": 1}], 2),
        ([{"query": "a" * 1500}, {"query": "b" * 999}, {"query": "c"}, {"query": "d"}], 3),
    ],
)
@in_simulated_time
async def test_texts_are_shared_by_query_id_and_limited_per_sample(
    server: Server, changes: list[dict[str, Any]], texts: int
) -> None:
    assert len((await server.sample(*changes)).queries) == texts


@in_simulated_time
async def test_oldest_sessions_get_their_texts_first_and_cut_texts_are_marked(server: Server) -> None:
    changes = [{"query": letter * 1000, "transaction_ms": age_ms} for age_ms, letter in enumerate("abc")]
    assert [query.text[-2:] for query in (await server.sample(*changes)).queries] == ["c…", "b…"]
    assert len((await server.sample(*changes)).queries) == 3
    assert (
        "secret"
        not in server.sampler.describe(ROW._replace(state="idle in transaction (aborted)", query="secret")).statement
    )


@pytest.mark.parametrize(
    ("changes", "count"),
    [({"transaction_ms": 50}, 1), ({"transaction_ms": 49}, 0), ({"user": ""}, 0), ({"query": "a" * 1000}, 0)],
)
@in_simulated_time
async def test_only_complete_slow_statements_are_offered_for_advice(
    server: Server, changes: dict[str, Any], count: int
) -> None:
    await server.sample(changes, {"wait": "IO:WALSync"})
    assert len(server.slow) == count


@in_simulated_time
async def test_locks_are_read_every_five_seconds_and_backends_are_reused_for_two(server: Server) -> None:
    server.locks = [LOCK]
    server.rows = [ROW, WAITER]
    has_queue = [bool((await server.sampler.sample(now_s, 1)).queues) for now_s in (100, 104, 105, 101, 100)]
    assert has_queue == [True, False, True, False, True]
    server.rows = []
    for server.now_ms, pids in ((1999, [1, 2]), (2000, [])):
        assert list(await server.sampler.list_recent_backends()) == pids


@pytest.mark.parametrize(
    ("target", "oid", "lock"),
    [
        ("relation", 9, "t"),
        ("transaction 4", 9, "a row of t"),
        ("page", 9, "a page of t"),
        ("an advisory key", None, "an advisory key"),
    ],
)
@in_simulated_time
async def test_queues_name_their_lock_and_idle_or_prepared_blockers(
    server: Server, target: str, oid: int | None, lock: str
) -> None:
    holders = [["5", "ExclusiveLock"], ["6", "AccessShareLock"]]
    server.locks = [(2, "ShareLock", target, oid, 2000, [0, 1], holders), (3, *LOCK[1:]), (4, *LOCK[1:])]
    server.idle = [ROW._replace(wait="")]
    server.rows = [WAITER, ROW._replace(pid=3)]
    current = await server.sampler.read_current(0)
    assert [[(s.pid, s.statement, s.lock) for s in queue.tree] for queue in current.queues] == [
        [blocker, (2, "select ?", f"ShareLock on {lock}")]
        for blocker in ((0, "PREPARE TRANSACTION 'g1'", ""), (1, "select ?", ""))
    ]


@pytest.mark.parametrize(("locks", "pids"), [([LOCK], [4, 3]), ([], [4, 1, 2, 3])])
@in_simulated_time
async def test_oldest_transactions_are_those_of_clients_outside_the_queues(
    server: Server, locks: list[Any], pids: list[int]
) -> None:
    listed = [ROW._replace(pid=3), ROW._replace(pid=4, transaction_ms=1001)]
    others = [
        ROW._replace(pid=5, transaction_ms=999),
        ROW._replace(pid=6, is_own=True),
        ROW._replace(pid=7, backend_type=""),
    ]
    server.locks = locks
    server.rows = [ROW, WAITER, *listed, *others]
    assert [session.pid for session in (await server.sampler.read_current(0)).oldest] == pids


@in_simulated_time
async def test_only_an_unchanged_client_session_of_this_node_is_stopped(server: Server) -> None:
    own = ROW._replace(pid=3, is_own=True)
    server.rows = [ROW, own]
    refused = {
        "x": "not a session",
        rules.identify("n2", ROW): "not a session",
        "n1:0:a": "prepared",
        "n1:1:a": "changed",
        "n1:2:a": "changed",
        rules.identify("n1", own): "Holdfast",
    }
    for session, reason in refused.items():
        with pytest.raises(sampler.StopRefusedError, match=reason):
            await server.sampler.find_stoppable(StopRequest(session, "cancel"))
    for request in (
        StopRequest(rules.identify("n1", ROW), "cancel"),
        StopRequest(rules.identify("n1", ROW), "terminate"),
    ):
        server.signals = [False, True]
        await server.sampler.stop(request, await server.sampler.find_stoppable(request))
        with pytest.raises(sampler.StopRefusedError):
            await server.sampler.stop(request, ROW)
