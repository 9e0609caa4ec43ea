"""PAUSE, RESUME and KILL in the admin console."""

import asyncio
from unittest.mock import Mock

import pytest

from holdfast.proxy.admin.commands import ConsoleError
from holdfast.proxy.admin.control_commands import AdminCommands
from holdfast.proxy.pool.databases import DatabaseRegistry
from tests.support.simulated_time import in_simulated_time, running


@pytest.fixture
def proxy() -> Mock:
    return Mock(databases=DatabaseRegistry(), sessions={}, endpoints=[], replication=[], servers=list)


@pytest.mark.parametrize("name", [None, "shop"])
@in_simulated_time
async def test_resume_wakes_the_clients_that_pause_holds(proxy: Mock, name: str | None) -> None:
    commands = AdminCommands(proxy)
    await commands.pause(name)
    assert proxy.databases.is_database_paused("other") is (name is None)
    client = asyncio.create_task(proxy.databases.wait_resumed({"database": "shop"}, Mock(), once=False))
    with pytest.raises(ConsoleError):
        commands.resume("other")
    await asyncio.sleep(1)
    assert not client.done()
    commands.resume(name)
    await asyncio.wait_for(client, 1)


@in_simulated_time
async def test_pause_waits_for_running_transactions(proxy: Mock) -> None:
    release = Mock(return_value=False)
    proxy.sessions[1] = Mock(move=Mock(release_idle_server=release), server=Mock(database="shop", is_outdated=False))
    commands = AdminCommands(proxy)
    async with running(commands.run()):
        pause = asyncio.create_task(commands.pause(None))
        await asyncio.sleep(1)
        assert not pause.done()
        release.return_value = True
        assert await asyncio.wait_for(pause, 1) == []


def test_kill_terminates_and_pauses_only_its_database(proxy: Mock) -> None:
    proxy.sessions = {name: Mock(login=Mock(database=name), server=None) for name in ("shop", "other")}
    AdminCommands(proxy).kill("shop")
    for name, session in proxy.sessions.items():
        assert session.terminate.called is (name == "shop")
        assert proxy.databases.is_database_paused(name) is (name == "shop")
