"""The proxy's part of the first response."""

import asyncio

import pytest

from holdfast.core.sql.space_usage import adds_data
from holdfast.proxy.endpoint import login_throttle


def test_export_of_a_long_query_is_not_a_write() -> None:
    assert not adds_data(b"copy (select " + b"a, " * 2000 + b"b from t) to stdout")


async def test_login_storm_is_recorded_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(login_throttle, "_STORM_END_S", 0.01)
    events: asyncio.Queue[str] = asyncio.Queue()
    throttle = login_throttle.LoginThrottle(record_event=lambda kind, rule, detail: events.put_nowait(kind))
    await asyncio.gather(*(login_throttle.LoginSteps(throttle).wait() for _ in range(2 * login_throttle.STORM_WAITERS)))
    assert [await events.get(), await events.get()] == ["response.started", "response.ended"]
    assert throttle.storm_waiters == 0
