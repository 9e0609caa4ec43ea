"""A supervised procrastinate worker, and enqueueing in the caller's transaction. Requires the extra `worker`.

A plain worker exits at its first database error, and leaves a job in state `doing` if it cannot record the result.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import datetime
import logging
import math
import random
import secrets
import time
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, LiteralString

import psycopg
from procrastinate import App, signals
from procrastinate.exceptions import AlreadyEnqueued, ConnectorException, UniqueViolation
from procrastinate.jobs import Job, JobDeferrer, Status
from procrastinate.manager import JobManager, NotificationCallback
from procrastinate.tasks import Task
from procrastinate.worker import Worker

log = logging.getLogger(__name__)

EXTRA_ATTEMPTS = 5
"""Attempts beyond its task's limit after which a stalled job fails, because it may be what kills the workers."""
HEARTBEATS_PER_TIMEOUT = 5
POLL_INTERVAL_S = 1.0
PRUNE_AFTER_S = 3600.0
RETRY_DELAY_S = 0.5

# The attempt number fences a worker whose job was reassigned, and makes these statements safe to repeat.
_ATTEMPT = (
    " FROM (SELECT id FROM procrastinate_jobs"
    " WHERE id = %(id)s AND attempts = %(attempts)s AND status = 'doing' FOR UPDATE) AS job"
)
_FINISH = "SELECT procrastinate_finish_job_v1(id, %(status)s, %(delete)s)" + _ATTEMPT
_RETRY = "SELECT procrastinate_retry_job_v2(id, %(at)s, %(priority)s, %(queue)s, %(lock)s)" + _ATTEMPT
# The row may have been pruned, or lost in a failover.
_HEARTBEAT = """
    INSERT INTO procrastinate_workers (id) OVERRIDING SYSTEM VALUE VALUES (%(worker)s)
    ON CONFLICT (id) DO UPDATE SET last_heartbeat = now()"""
_UNFINISHED = """
    SELECT job.* FROM procrastinate_jobs AS job LEFT JOIN procrastinate_workers AS worker ON worker.id = job.worker_id
    WHERE job.status = 'doing' AND (%(queues)s::varchar[] IS NULL OR job.queue_name = ANY (%(queues)s))
      AND job.id <> ALL (%(running)s::bigint[])
      AND (worker.id = %(worker)s
           OR %(others)s AND (worker.id IS NULL OR worker.last_heartbeat < now() - make_interval(secs => %(timeout)s)))
    FOR UPDATE OF job SKIP LOCKED"""


async def enqueue(tx: Any, task: Task[Any, Any, Any] | JobDeferrer, /, **arguments: Any) -> int:
    """Insert a job in the transaction of `tx`, and return its ID.

    `tx` is an asynchronous psycopg connection, or a SQLAlchemy session or connection on that driver. `task` is a task
    or the result of its `configure()`. Driver errors are raised unwrapped, so that the transaction can be retried.
    After `AlreadyEnqueued` the transaction remains usable.
    """
    if hasattr(tx, "sync_session"):
        tx = await tx.connection()
    if hasattr(tx, "sync_connection"):
        tx = (await tx.get_raw_connection()).driver_connection
    if not isinstance(tx, psycopg.AsyncConnection):
        raise TypeError(f"cannot enqueue on {type(tx).__name__}; pass an asynchronous connection that uses psycopg 3")
    if tx.autocommit and tx.info.transaction_status == psycopg.pq.TransactionStatus.IDLE:
        raise ValueError("cannot enqueue outside a transaction; open one, or use the task's defer_async()")
    configured = task if isinstance(task, JobDeferrer) else task.configure()
    if configured.job.queueing_lock is not None:
        await tx.execute("SAVEPOINT holdfast_enqueue")
    try:
        return await JobDeferrer(configured.job_manager, configured.job, tx).defer_async(**arguments)
    except AlreadyEnqueued:
        await tx.execute("ROLLBACK TO SAVEPOINT holdfast_enqueue")
        raise
    except ConnectorException as error:
        raise error.__cause__ or error from None


async def run_worker(
    app: App,
    *,
    stalled_after: float = 15,
    shutdown_timeout: float = 30,
    stop: asyncio.Event | None = None,
    **options: Any,
) -> None:
    """Run the jobs of an open application until `stop` is set or, without `stop`, until SIGTERM or SIGINT.

    Jobs run at least once. Those of a worker without a heartbeat for `stalled_after` seconds are queued again, as are
    those still running `shutdown_timeout` seconds after the stop. `options` are those of `App.run_worker_async`.
    """
    if stalled_after <= 0 or shutdown_timeout < 0:
        raise ValueError("stalled_after must be positive, and shutdown_timeout must not be negative")
    app.perform_import_paths()  # type: ignore[no-untyped-call]
    options = {"fetch_job_polling_interval": POLL_INTERVAL_S, **app.worker_defaults, **options}
    options.update(
        install_signal_handlers=False,
        shutdown_graceful_timeout=shutdown_timeout,
        stalled_worker_timeout=PRUNE_AFTER_S,  # after an outage, the heartbeats of live workers are also old
    )
    stopping = stop or asyncio.Event()
    with contextlib.nullcontext() if stop else signals.on_stop(stopping.set):
        while not stopping.is_set():
            try:
                if not await app.check_connection_async():
                    raise RuntimeError("the job tables do not exist; create them with `procrastinate schema --apply`")
                await _SupervisedWorker(app, stalled_after, options).run_until(stopping)
                if not options.get("wait", True):
                    return
            except ConnectorException as error:
                log.warning("could not start the worker: %r", error.__cause__)
            if not stopping.is_set():
                await _pause()


async def _pause() -> None:
    await asyncio.sleep(RETRY_DELAY_S * random.uniform(0.5, 1.5))


async def _repeat(work: Callable[[], Awaitable[object]], interval: float) -> None:
    while True:
        try:
            await work()
        except ConnectorException as error:
            log.warning("a background task of the worker failed and will be repeated: %r", error.__cause__)
        await asyncio.sleep(interval)


class _JobManager(JobManager):
    """The database operations of one worker, which outlast database errors."""

    def __init__(self, app: App) -> None:
        super().__init__(app.connector)
        self.running: set[tuple[int | None, int]] = set()
        self.fetching = asyncio.Lock()
        self.stop_deadline = math.inf

    async def fetch_job(self, queues: Iterable[str] | None, worker_id: int) -> Job | None:
        async with self.fetching:
            try:
                job = await super().fetch_job(queues, worker_id)
            except ConnectorException as error:  # if the fetch was committed, the sweep finds the job
                log.warning("could not fetch a job: %r", error.__cause__)
                return None
            if job:
                self.running.add((job.id, job.attempts))
            return job

    async def finish_job(self, job: Job, status: Status, delete_job: bool) -> None:
        if status is Status.ABORTED and self.stop_deadline < math.inf:
            await self.retry_job(job)
        else:
            await self._record(job, _FINISH, status=status.value, delete=delete_job)

    async def retry_job(
        self,
        job: Job,
        retry_at: datetime.datetime | None = None,
        priority: int | None = None,
        queue: str | None = None,
        lock: str | None = None,
    ) -> None:
        try:
            await self._record(job, _RETRY, at=retry_at, priority=priority, queue=queue, lock=lock)
        except UniqueViolation:  # a waiting job with the same queueing lock will do the work
            await self._record(job, _FINISH, status=Status.ABORTED.value, delete=False)

    async def _record(self, job: Job, statement: LiteralString, **values: Any) -> None:
        try:
            while True:
                try:
                    return await self.connector.execute_query_async(
                        statement, id=job.id, attempts=job.attempts, **values
                    )
                except UniqueViolation:
                    raise
                except ConnectorException as error:
                    log.warning("could not record the state of job %s: %r", job.id, error.__cause__)
                    if time.monotonic() > self.stop_deadline:
                        return None
                    await _pause()
        finally:
            self.running.discard((job.id, job.attempts))

    async def listen_for_jobs(
        self, *, on_notification: NotificationCallback, queues: Iterable[str] | None = None
    ) -> None:
        listen = super().listen_for_jobs
        await _repeat(lambda: listen(on_notification=on_notification, queues=queues), RETRY_DELAY_S)

    async def register_worker(self) -> int:
        worker_id = secrets.randbits(63)  # a sequence can repeat its values after a failover that loses commits
        await self.connector.execute_query_async(_HEARTBEAT, worker=worker_id)
        return worker_id

    async def update_heartbeat(self, worker_id: int) -> None:
        """Do nothing: procrastinate's heartbeats end before its jobs do, so `run_until` sends them instead."""

    async def unregister_worker(self, worker_id: int) -> None:
        with contextlib.suppress(ConnectorException):
            await super().unregister_worker(worker_id)


class _SupervisedWorker(Worker):
    def __init__(self, app: App, stalled_after: float, options: dict[str, Any]) -> None:
        super().__init__(copy.copy(app), **options)
        self.app.job_manager = self._jobs = _JobManager(app)
        self._stalled_after = stalled_after
        self._connected_since = self._last_heartbeat = time.monotonic()

    def stop(self) -> None:
        deadline = time.monotonic() + (self.shutdown_graceful_timeout or 0)
        self._jobs.stop_deadline = min(self._jobs.stop_deadline, deadline)
        super().stop()  # type: ignore[no-untyped-call]

    async def run_until(self, stop: asyncio.Event) -> None:
        interval = self._stalled_after / HEARTBEATS_PER_TIMEOUT
        work = self.run()  # type: ignore[no-untyped-call]
        parts = (work, _repeat(self._send_heartbeat, interval), _repeat(self._sweep, interval), stop.wait())
        tasks = [asyncio.create_task(part) for part in parts]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:  # in this order, so that heartbeats continue until the last job has ended
                while not task.done():  # a database error can take the place of the cancellation
                    task.cancel()
                    await asyncio.wait([task], timeout=None if task is tasks[0] else RETRY_DELAY_S)
        for task in done:
            task.result()

    async def _periodic_deferrer(self) -> None:
        if self.app.periodic_registry.periodic_tasks:
            await _repeat(super()._periodic_deferrer, RETRY_DELAY_S)

    async def _send_heartbeat(self) -> None:
        if self.worker_id is not None:
            await self.app.connector.execute_query_async(_HEARTBEAT, worker=self.worker_id)
            if not self._is_connected():
                self._connected_since = time.monotonic()
            self._last_heartbeat = time.monotonic()

    def _is_connected(self) -> bool:
        return time.monotonic() - self._last_heartbeat < self._stalled_after / 2

    async def _sweep(self) -> None:
        """Queue the jobs again that no worker is running."""
        async with self._jobs.fetching:
            # While this worker could not send heartbeats, the others probably could not either.
            others = self._is_connected() and self._last_heartbeat - self._connected_since >= self._stalled_after
            rows = await self.app.connector.execute_query_all_async(
                _UNFINISHED,
                queues=list(self.queues) if self.queues else None,
                running=[job_id for job_id, _ in self._jobs.running],
                worker=self.worker_id,
                others=others,
                timeout=self._stalled_after,
            )
        if not self._is_connected():  # the proxy may have held the query during a failover
            return
        for job in map(Job.from_row, rows):
            strategy = getattr(self.app.tasks.get(job.task_name), "retry_strategy", None)
            limit = (getattr(strategy, "max_attempts", None) or math.inf) if strategy else 0
            if job.attempts >= limit + EXTRA_ATTEMPTS:
                log.error("job %s of task %s has stalled too often and is marked as failed", job.id, job.task_name)
                await self._jobs.finish_job(job, Status.FAILED, delete_job=False)
            else:
                log.warning("job %s of task %s has stalled and is queued again", job.id, job.task_name)
                await self._jobs.retry_job(job)
