"""Contract environment that runs on real PostgreSQL servers."""

import asyncio
import contextlib
import re
from collections.abc import Callable, Coroutine
from typing import Any

import psycopg

from holdfast.core.model.server_view import Upstream
from holdfast.postgres import config
from holdfast.postgres.process import find_server_processes
from holdfast.postgres.server import Server
from tests.support.postgres.delayed_feedback import HoldingRelay
from tests.support.postgres.environments import AnyServer, Environment, FeedbackLink, Write
from tests.support.postgres.lab import DEADLINE_S, Lab

_WAITING = "SELECT 1 FROM pg_stat_activity WHERE pid = %s AND wait_event = 'SyncRep'"
_REFUSED = re.compile("forked off current database system timeline|slot .* is active for PID")


class RealEnvironment(Environment):
    def __init__(self, lab: Lab, runner: asyncio.Runner) -> None:
        super().__init__()
        self._lab = lab
        self._runner = runner
        self._relays: list[HoldingRelay] = []
        assert isinstance(config._FIXED, dict)
        self._fixed: dict[str, str] = config._FIXED

    def run(self, contract: Coroutine[Any, Any, None]) -> None:
        self._runner.run(contract)

    async def close(self) -> None:
        """Stop all relays and servers, including suspended ones."""
        self._fixed["recovery_min_apply_delay"] = "0"
        for relay in self._relays:
            await relay.close()
        await self._lab.close()

    def upstream(self, node: str) -> Upstream:
        return self._lab.upstream(node)

    def _create_server(self, node: str) -> AnyServer:
        return self._lab.server(node)

    async def _initialize(self, node: str) -> None:
        await self._lab.make(node, self._real(node))

    async def _make(self, node: str) -> None:
        await super()._make(node)
        await self._lab.execute(node, "CREATE TABLE t (i int)")

    async def _fill(self, node: str, source: str) -> None:
        """Copy the template, which suffices because the leader still has all its WAL."""
        await self._initialize(node)
        await self.servers[node].set_incarnation(self.members[node].incarnation)

    async def session(self, node: str) -> Callable[[int], Write]:
        connection = await self._lab.connect(node)
        return lambda number: RealWrite(connection, number)

    async def waits(self, node: str, write: Write) -> bool:
        assert isinstance(write, RealWrite)
        watcher = await self._lab.connect(node)
        async with watcher, asyncio.timeout(DEADLINE_S):
            while not write.is_done():
                if (await watcher.execute(_WAITING, (write.pid,))).rowcount:
                    return True
                await asyncio.sleep(0.005)
        return False

    async def rows(self, node: str) -> set[int]:
        return {i for (i,) in await self._lab.execute(node, "SELECT i FROM t")}

    async def pause_replay(self, node: str) -> None:
        await self._lab.execute(node, "SELECT pg_wal_replay_pause()")
        await self._lab.until_rows(node, "SELECT 1 WHERE pg_get_wal_replay_pause_state() = 'paused'")

    async def resume_replay(self, node: str) -> None:
        await self._lab.execute(node, "SELECT pg_wal_replay_resume()")

    async def slow_replay(self, node: str) -> None:
        await self._delay(node, "1h")

    async def restore_replay_speed(self, node: str) -> None:
        await self._delay(node, "0")

    async def _delay(self, node: str, delay: str) -> None:
        """Patch the fixed settings, because Holdfast does not let users set ``recovery_min_apply_delay``."""
        self._fixed["recovery_min_apply_delay"] = delay
        await self._real(node).instance.update_config()

    async def reload_without_upstream(self, node: str) -> None:
        await self._lab.clear_upstream(self._real(node))

    async def receiver(self, node: str) -> object:
        return await self._lab.execute(node, "SELECT pid FROM pg_stat_wal_receiver")

    async def wait_for_refusals(self, node: str, times: int) -> None:
        async with asyncio.timeout(DEADLINE_S):
            while self.count_refusals(node) < times:  # noqa: ASYNC110 - polls a log file
                await asyncio.sleep(0.01)

    def count_refusals(self, node: str) -> int:
        return len(_REFUSED.findall(self._lab.server_log(node)))

    def freeze(self, node: str) -> None:
        for process in find_server_processes(self._lab.data_dir(node)):
            process.suspend()

    def thaw(self, node: str) -> None:
        for process in find_server_processes(self._lab.data_dir(node)):
            process.resume()

    async def follow_with_link(self, node: str) -> FeedbackLink:
        upstream = self.upstream(self.leader)
        self._relays.append(relay := HoldingRelay(upstream.host, upstream.port))
        port = await relay.start()
        await self.servers[node].follow(Upstream(upstream.node, upstream.host, port), self.members[node])
        await self.until(node, lambda view: view.streaming)
        return RealFeedbackLink(relay)

    def _real(self, node: str) -> Server:
        server = self.servers[node]
        assert isinstance(server, Server)
        return server


class RealFeedbackLink(FeedbackLink):
    def __init__(self, relay: HoldingRelay) -> None:
        self._relay = relay

    def hold(self) -> None:
        self._relay.hold()

    def release(self) -> None:
        self._relay.release()


class RealWrite(Write):
    """An INSERT and the notices that it produced."""

    def __init__(self, connection: psycopg.AsyncConnection[tuple[Any, ...]], number: int) -> None:
        self._connection = connection
        self.pid = connection.info.backend_pid
        self._warnings: list[str | None] = []
        connection.add_notice_handler(lambda notice: self._warnings.append(notice.severity))
        statement = f"INSERT INTO t VALUES ({number})".encode()
        self._task = asyncio.ensure_future(connection.execute(statement))

    def is_done(self) -> bool:
        return self._task.done()

    async def acknowledged(self) -> bool:
        with contextlib.suppress(psycopg.Error):
            await self._task
            return not self._warnings
        return False

    async def cancel(self) -> None:
        await self._connection.cancel_safe()
