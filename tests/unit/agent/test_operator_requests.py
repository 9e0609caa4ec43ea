"""What people ask of an agent, when its picture of the store is old or others ask at the same time."""

from __future__ import annotations

import asyncio
from typing import cast

import pytest

from holdfast.agent.dcs_cache import DcsCache
from holdfast.agent.operator_requests import ClusterControl, SupportsCheckpoint
from holdfast.config.policy import Durability, Policy
from holdfast.dcs.event_log import EventLog
from holdfast.dcs.memory import MemoryBackend, MemoryDcs
from holdfast.model.dcs_keys import DcsKeys
from tests.support.ha.builders import TIMEOUTS, register

KEYS = DcsKeys("main")


@pytest.fixture
def store() -> MemoryDcs:
    return MemoryDcs("main", MemoryBackend())


def one_who_sees_no_news(store: MemoryDcs, name: str) -> ClusterControl:
    """An agent that knows the register, and that nothing of what is written later has reached."""
    registry = DcsCache(store, KEYS, lambda: None)
    registry.update_cluster_state(register(), 1)
    journal = EventLog(store, name, TIMEOUTS)
    return ClusterControl(cast(SupportsCheckpoint, None), store, registry, KEYS, journal, TIMEOUTS, lambda: None)


async def stored(store: MemoryDcs) -> Policy:
    entry = await store.get(KEYS.policy)
    assert entry is not None
    return Policy.from_json(entry.value)


async def test_a_policy_that_was_changed_through_another_agent_is_changed_further(store: MemoryDcs) -> None:
    one, other = (one_who_sees_no_news(store, name) for name in ("n1", "n2"))
    assert (await one.set_policy({"durability": "degrading"}))[0]
    assert (await other.set_policy({"max_failover_lag_bytes": 1234}))[0]
    after = await stored(store)
    assert (after.durability, after.max_failover_lag_bytes) == (Durability.DEGRADING, 1234)


async def test_what_an_agent_still_takes_for_the_policy_is_no_reason_to_do_nothing(store: MemoryDcs) -> None:
    one, other = (one_who_sees_no_news(store, name) for name in ("n1", "n2"))
    assert (await one.set_policy({"durability": "degrading"}))[0]
    assert (await other.set_policy({"durability": "strict"}))[0]
    assert (await stored(store)).durability is Durability.STRICT


async def test_changes_at_the_same_time_are_all_made(store: MemoryDcs) -> None:
    keys = ("max_failover_lag_bytes", "breaker_open_ms", "capture_timeout_s", "standby_readmit_delay_ms")
    agents = [one_who_sees_no_news(store, f"n{i}") for i in range(len(keys))]
    done = await asyncio.gather(*(agent.set_policy({key: 77}) for agent, key in zip(agents, keys, strict=True)))
    assert all(ok for ok, _ in done), done
    assert [getattr(await stored(store), key) for key in keys] == [77] * len(keys)


async def test_a_policy_of_a_newer_version_is_not_written_over(store: MemoryDcs) -> None:
    await store.put(KEYS.policy, b'{"format": 99}')
    done, words = await one_who_sees_no_news(store, "n1").set_policy({"durability": "degrading"})
    assert (done, "upgrade" in words) == (False, True)
    entry = await store.get(KEYS.policy)
    assert entry is not None
    assert entry.value == b'{"format": 99}'
