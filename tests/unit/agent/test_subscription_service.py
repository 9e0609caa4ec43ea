"""When a primary's subscriptions may confirm rows to their publishers, on the simulated clock."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from dataclasses import replace

import pytest

from holdfast.agent import subscription_service
from holdfast.agent.subscription_service import SubscriptionService
from holdfast.core.model.errors import PostgresError
from holdfast.postgres.subscriptions import Subscription
from tests.support.agent.context import fake, now_s, returning, running_all
from tests.support.ha.builders import TIMEOUTS
from tests.support.simulated_time import in_simulated_time

ORDERS = Subscription(1, True, "on", 100, "orders", "shop")
CARTS = Subscription(2, True, "off", 100, "carts", "shop")


class Primary:
    """A server whose quorum has the WAL up to ``quorum_lsn``."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *subscriptions: Subscription) -> None:
        self.subscriptions = list(subscriptions)
        self.quorum_lsn = 100
        self.error: Exception | None = None
        self.reads = 0
        self.changed: list[str] = []
        self.restarts: list[tuple[int, list[int]]] = []
        self.instance = fake(
            timeouts=TIMEOUTS, postmaster_pid=7, running=True, primary_history=(), configuration=fake()
        )
        sample = returning(lambda instance: fake(quorum_lsn=self.quorum_lsn))
        monkeypatch.setattr(subscription_service, "SubscriptionControl", lambda instance: self)
        monkeypatch.setattr(subscription_service, "sample_quorum_progress", sample)

    @contextlib.asynccontextmanager
    async def run(self) -> AsyncIterator[None]:
        async with running_all(SubscriptionService(self.instance, lambda name, _: self.changed.append(name)).run()):
            yield

    async def confirms_after(self, duration_s: float) -> bool:
        await asyncio.sleep(duration_s)
        return bool(self.instance.configuration.allows_apply_feedback)

    async def read(self) -> list[Subscription]:
        self.reads += 1
        return self.subscriptions

    async def set_feedback(self, *, is_allowed: bool) -> None:
        self.instance.configuration.allows_apply_feedback = is_allowed

    async def make_synchronous(self, subscription: Subscription) -> None:
        if self.error is not None:
            raise self.error
        self.subscriptions = [replace(s, commit_level="on") if s == subscription else s for s in self.subscriptions]

    async def restart_workers(self, oids: list[int]) -> None:
        self.restarts.append((int(now_s()), oids))

    async def restart_unblocked_workers(self, oids: list[int], interval_ms: int) -> None:
        await self.restart_workers(oids)


@in_simulated_time
async def test_feedback_is_suspended_while_the_quorum_lacks_a_commit_and_after_a_restart(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    local = Subscription(3, True, "local", 900, "logs", "shop")
    server = Primary(monkeypatch, ORDERS, local)
    async with server.run():
        assert [await server.confirms_after(0.07), await server.confirms_after(0.07)] == [False, True]
        server.subscriptions.append(replace(CARTS, commit_level="on", commit_lsn=101))
        assert [await server.confirms_after(1), await server.confirms_after(0.2)] == [True, False]
        assert {tuple(oids) for _, oids in server.restarts} == {(CARTS.oid,)}
        server.quorum_lsn = 101
        assert await server.confirms_after(0.1)
        server.instance.postmaster_pid = 6
        assert [await server.confirms_after(0.1), await server.confirms_after(0.1)] == [False, True]


@in_simulated_time
async def test_asynchronous_subscription_suspends_feedback_until_it_can_be_changed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    server = Primary(monkeypatch, ORDERS)
    server.error = PostgresError()
    async with server.run():
        assert await server.confirms_after(0.25)
        server.subscriptions.append(CARTS)
        assert not await server.confirms_after(3)
        server.error = None
        assert await server.confirms_after(2)
    assert (server.restarts, server.changed) == ([(time_s, [CARTS.oid]) for time_s in (0, 2, 4)], ["carts"])


@pytest.mark.parametrize(
    ("subscriptions", "changes", "reads", "confirms"),
    [
        ([ORDERS, replace(CARTS, is_enabled=False)], {}, 20, True),
        ([replace(ORDERS, is_enabled=False)], {}, 2, False),
        ([ORDERS], {"running": False}, 0, False),
        ([ORDERS], {"primary_history": None}, 0, False),
    ],
)
@in_simulated_time
async def test_only_a_primary_with_an_enabled_subscription_is_checked_often(
    monkeypatch: pytest.MonkeyPatch,
    subscriptions: list[Subscription],
    changes: dict[str, object],
    reads: int,
    confirms: bool,
) -> None:
    server = Primary(monkeypatch, *subscriptions)
    server.error = PostgresError()
    vars(server.instance).update(changes)
    async with server.run():
        assert (await server.confirms_after(1.95), server.reads) == (confirms, reads)
