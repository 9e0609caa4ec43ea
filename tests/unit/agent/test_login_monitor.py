"""The pauses between test logins that crash the server."""

from unittest.mock import AsyncMock

import pytest

from holdfast.agent import login_monitor
from holdfast.agent.feature_hooks import FeatureHooks
from holdfast.core.model.repair import LoginError
from tests.support.ha.builders import TIMEOUTS, observation


@pytest.mark.parametrize("sqlstate", ["XX000", "08006"])
async def test_login_that_crashes_is_repeated_after_growing_pauses(
    sqlstate: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    minute = 0
    attempts = []

    async def try_login(database: str) -> LoginError:
        attempts.append(minute)
        return LoginError(sqlstate, "crashed", is_crash=True)

    monkeypatch.setattr(login_monitor, "monotonic_ms", lambda: minute * 60_000)
    server = AsyncMock(try_login=try_login, list_databases=AsyncMock(return_value=["shop"]))
    monitor = login_monitor.LoginMonitor(server, TIMEOUTS, observation, FeatureHooks())
    while minute < 100:
        await monitor._test_databases(observation())
        minute += 1
    assert attempts == [0, 10, 30, 70]
