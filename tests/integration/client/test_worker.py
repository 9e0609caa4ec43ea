"""The supervised worker and transactional enqueueing, with real PostgreSQL."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterator
from typing import Any

import psycopg
import pytest
from procrastinate import App, PsycopgConnector, RetryStrategy
from procrastinate.exceptions import AlreadyEnqueued
from procrastinate.schema import SchemaManager
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from holdfast_client import worker
from holdfast_client.worker import enqueue, run_worker
from tests.support.proxy.servers import Server

pytestmark = pytest.mark.live


class Queue:
    """An application whose task records its argument, and then waits until `released` is set."""

    def __init__(self, server: Server) -> None:
        self.server = server
        self.url = f"postgresql://trusted@127.0.0.1:{server.port}/jobs"
        self.app = App(connector=PsycopgConnector(conninfo=self.url, min_size=2, max_size=4))
        self.started: asyncio.Queue[int] = asyncio.Queue()
        self.released = asyncio.Event()
        self.stop = asyncio.Event()

        async def work(number: int) -> None:
            self.started.put_nowait(number)
            await self.released.wait()

        self.task = self.app.task(name="work")(work)
        self.patient = self.app.task(name="patient", retry=RetryStrategy(max_attempts=100))(work)

    async def sql(self, statement: str) -> list[tuple[Any, ...]]:
        # The statement can wait for a transaction of the worker, which needs this event loop to commit.
        return await asyncio.to_thread(self.server.query, statement, "jobs")

    async def until_states(self, *expected: str) -> None:
        query = "select array_agg(status::text order by id) from procrastinate_jobs"
        async with asyncio.timeout(120), await psycopg.AsyncConnection.connect(self.url, autocommit=True) as connection:
            while await (await connection.execute(query)).fetchone() != (list(expected),):  # noqa: ASYNC110
                await asyncio.sleep(0.02)

    @contextlib.asynccontextmanager
    async def working(self, **options: Any) -> AsyncIterator[None]:
        options = {"stalled_after": 600, "fetch_job_polling_interval": 0.02, **options}
        running = asyncio.create_task(run_worker(self.app, stop=self.stop, **options))
        try:
            yield
        finally:
            self.stop.set()
            self.released.set()
            await running


@pytest.fixture(scope="module")
def server(shared_primary: Server) -> Iterator[Server]:
    shared_primary.query("create database jobs")
    shared_primary.query(SchemaManager.get_schema(), "jobs")
    yield shared_primary
    shared_primary.query("drop database jobs with (force)")


@pytest.fixture
async def queue(server: Server, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Queue]:
    monkeypatch.setattr(worker, "RETRY_DELAY_S", 0.02)
    made = Queue(server)
    await made.sql("delete from procrastinate_jobs; delete from procrastinate_workers")
    async with made.app.open_async():
        yield made


async def test_job_commits_and_rolls_back_with_transaction(queue: Queue) -> None:
    engine = create_async_engine(queue.url.replace("://", "+psycopg://"))
    async with AsyncSession(engine) as session, await psycopg.AsyncConnection.connect(queue.url) as connection:
        for tx in (session, connection):
            await enqueue(tx, queue.task, number=0)
            await tx.rollback()
            await enqueue(tx, queue.task.configure(priority=3), number=1)
            await tx.commit()
    await engine.dispose()
    assert await queue.sql("select args, priority from procrastinate_jobs") == [({"number": 1}, 3)] * 2


async def test_enqueue_keeps_transaction_after_duplicate_and_raises_driver_errors(queue: Queue) -> None:
    async with await psycopg.AsyncConnection.connect(queue.url, autocommit=True) as connection:
        with pytest.raises(ValueError, match="outside a transaction"):
            await enqueue(connection, queue.task, number=0)
        async with connection.transaction():
            await enqueue(connection, queue.task.configure(queueing_lock="a"), number=1)
            with pytest.raises(AlreadyEnqueued):
                await enqueue(connection, queue.task.configure(queueing_lock="a"), number=2)
        assert await queue.sql("select args from procrastinate_jobs") == [({"number": 1},)]
        await connection.execute("begin")
        await queue.sql(f"select pg_terminate_backend({connection.info.backend_pid}, 60000)")
        with pytest.raises(psycopg.OperationalError):
            await enqueue(connection, queue.task, number=3)


async def test_result_is_recorded_after_database_errors_without_second_run(
    queue: Queue, caplog: pytest.LogCaptureFixture
) -> None:
    await queue.task.defer_async(number=1)
    async with queue.working(concurrency=2):
        await queue.started.get()
        await queue.sql("alter table procrastinate_jobs rename to hidden")
        queue.released.set()
        while "could not record" not in caplog.text:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        await queue.sql("alter table hidden rename to procrastinate_jobs")
        await queue.until_states("succeeded")
    assert queue.started.empty()


@pytest.mark.extended
async def test_worker_survives_crash_of_server(queue: Queue) -> None:
    await queue.task.defer_async(number=1)
    async with queue.working(concurrency=2, stalled_after=1):
        await queue.started.get()
        await asyncio.to_thread(queue.server.kill)
        queue.released.set()
        await asyncio.to_thread(queue.server.start)
        await queue.task.defer_async(number=2)
        await queue.until_states("succeeded", "succeeded")
    assert (queue.started.get_nowait(), queue.started.empty()) == (2, True)


async def test_stalled_jobs_are_retried_superseded_or_failed(queue: Queue) -> None:
    queue.released.set()
    await queue.sql(
        """insert into procrastinate_workers overriding system value values (-1, now());
        insert into procrastinate_jobs (queue_name, task_name, args, status, worker_id, attempts, queueing_lock,
                                        scheduled_at)
        select 'default', task, '{"number": 1}', status::procrastinate_job_status, worker, attempts, lock, at
        from (values ('work', 'doing', -1, 0, null, null), ('work', 'doing', null, 0, null, null),
                     ('work', 'doing', -1, 5, null, null),
                     ('patient', 'doing', -1, 5, null, null), ('work', 'doing', -1, 0, 'a', null),
                     ('work', 'todo', null, 0, 'a', now() + '1 day')
             ) as job (task, status, worker, attempts, lock, at)"""
    )
    async with queue.working(stalled_after=0.5):
        await queue.until_states("succeeded", "succeeded", "failed", "succeeded", "failed", "todo")


@pytest.mark.extended
async def test_job_locked_by_frozen_worker_does_not_block_sweep(queue: Queue) -> None:
    queue.released.set()
    for number in range(2):
        await queue.task.defer_async(number=number)
    await queue.sql("update procrastinate_jobs set status = 'doing'")
    with queue.server.session("jobs") as frozen, frozen.transaction():
        frozen.execute("select from procrastinate_jobs order by id limit 1 for update")
        async with queue.working(stalled_after=0.5):
            await queue.until_states("doing", "succeeded")


async def test_job_whose_fetch_was_not_answered_is_retried_but_running_job_is_not(queue: Queue) -> None:
    await queue.task.defer_async(number=1)
    async with queue.working(stalled_after=0.2, concurrency=2):
        await queue.started.get()
        await queue.sql(
            "insert into procrastinate_jobs (queue_name, task_name, args, status, worker_id) "
            """select 'default', 'work', '{"number": 2}', 'doing', worker_id from procrastinate_jobs"""
        )
        assert await queue.started.get() == 2
        assert await queue.sql("select attempts from procrastinate_jobs order by id") == [(0,), (1,)]


async def test_late_result_does_not_finish_reassigned_job(queue: Queue) -> None:
    await queue.task.defer_async(number=1)
    async with queue.working(concurrency=2):
        await queue.started.get()
        await queue.sql("update procrastinate_jobs set attempts = 1")
        queue.released.set()
        await queue.task.defer_async(number=2)
        await queue.until_states("doing", "succeeded")
        await queue.sql("update procrastinate_jobs set status = 'failed' where status = 'doing'")
    await queue.until_states("failed", "succeeded")


async def test_long_job_continues_and_delays_no_other_after_its_worker_has_failed(
    queue: Queue, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "procrastinate")
    await queue.task.defer_async(number=1)
    async with queue.working(concurrency=2, stalled_after=2):
        await queue.started.get()
        await queue.sql("alter table procrastinate_jobs rename to hidden")
        while "Waiting for job to finish" not in caplog.text:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        await queue.sql("alter table hidden rename to procrastinate_jobs")
        await queue.task.defer_async(number=2)
        assert await queue.started.get() == 2
        await queue.until_states("doing", "doing")


@pytest.mark.extended
async def test_job_of_another_live_worker_is_not_queued_again(queue: Queue) -> None:
    await queue.task.defer_async(number=1)
    async with queue.working(stalled_after=2, queues=["default"]):
        await queue.started.get()
        await queue.sql(
            "insert into procrastinate_jobs (queue_name, task_name, args, status) "
            """values ('other', 'work', '{"number": 2}', 'doing')"""
        )
        other = asyncio.create_task(run_worker(queue.app, stop=queue.stop, stalled_after=2))
        assert await queue.started.get() == 2
        assert await queue.sql("select attempts from procrastinate_jobs order by id") == [(0,), (1,)]
    await other


async def test_cancelled_job_and_error_during_an_abort_do_not_stop_worker(queue: Queue) -> None:
    @queue.app.task(name="cancelled")
    async def cancel_itself() -> None:
        raise asyncio.CancelledError

    @queue.app.task(name="failing", retry=True)
    async def fail_during_abort() -> None:
        await queue.sql("update procrastinate_jobs set abort_requested = true where status = 'doing'")
        raise LookupError

    queue.released.set()
    await cancel_itself.defer_async()
    await fail_during_abort.defer_async()
    await queue.task.defer_async(number=1)
    async with queue.working():
        await queue.until_states("aborted", "failed", "succeeded")


async def test_shutdown_waits_for_job_with_heartbeats(queue: Queue) -> None:
    await queue.task.defer_async(number=1)
    async with queue.working(stalled_after=0.2):
        await queue.started.get()
        queue.stop.set()
        for _ in range(2):
            await queue.sql("update procrastinate_workers set last_heartbeat = '2000-01-01'")
            while not await queue.sql("select 1 from procrastinate_workers where last_heartbeat > '2001-01-01'"):  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        queue.released.set()
    assert await queue.sql("select status from procrastinate_jobs") == [("succeeded",)]


@pytest.mark.extended
async def test_error_of_periodic_task_does_not_stop_worker(queue: Queue, caplog: pytest.LogCaptureFixture) -> None:
    async def tick(timestamp: int) -> None:
        queue.started.put_nowait(timestamp)

    queue.app.periodic(cron="* * * * * *")(queue.app.task(name="tick")(tick))
    await queue.sql("alter table procrastinate_periodic_defers rename to hidden")
    async with queue.working():
        while "deferrer failed" not in caplog.text:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        await queue.sql("alter table hidden rename to procrastinate_periodic_defers")
        await queue.started.get()


async def test_missing_schema_is_an_error(queue: Queue) -> None:
    app = App(connector=PsycopgConnector(conninfo=queue.url.replace("/jobs", "/postgres"), min_size=1))
    async with app.open_async():
        with pytest.raises(RuntimeError, match="schema --apply"):
            await run_worker(app)
