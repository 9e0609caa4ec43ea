"""A supervised procrastinate worker, and enqueueing in the caller's transaction. Requires the extra `worker`.

A plain worker exits at its first database error, and leaves a job in state `doing` if it cannot record the result.
The supervisor runs unmodified workers, and observes them through a worker middleware and the job table.
"""

import asyncio
import contextlib
import logging
import math
from collections.abc import Awaitable, Callable
from typing import Any

import psycopg
from procrastinate import App, JobContext, signals
from procrastinate.exceptions import AlreadyEnqueued, ConnectorException
from procrastinate.jobs import JobDeferrer
from procrastinate.tasks import Task

log = logging.getLogger(__name__)

EXTRA_ATTEMPTS = 5
"""Attempts beyond its task's limit after which a stalled job fails, because it may be what kills the workers."""
HEARTBEATS_PER_TIMEOUT = 5
POLL_INTERVAL_S = 1.0
PRUNE_AFTER_S = 3600.0
RETRY_DELAY_S = 0.5

# The attempt number keeps these statements from affecting a job that was fetched again meanwhile.
_ATTEMPT = """ FROM (SELECT id FROM procrastinate_jobs
    WHERE id = %(id)s AND attempts = %(attempts)s AND status = 'doing' FOR UPDATE SKIP LOCKED) AS job"""
_FINISH = "SELECT procrastinate_finish_job_v1(id, 'failed', false)" + _ATTEMPT
_RETRY = "SELECT procrastinate_retry_job_v2(id, NULL, NULL, NULL, NULL)" + _ATTEMPT
_REASSIGNED = "SELECT id FROM procrastinate_jobs WHERE id = %(id)s AND attempts > %(attempts)s AND status = 'doing'"
_HEARTBEAT = "UPDATE procrastinate_workers SET last_heartbeat = now() WHERE id = ANY (%(workers)s::bigint[])"
_IN_QUEUES = "(%(queues)s::varchar[] IS NULL OR queue_name = ANY (%(queues)s))"
# The heartbeat of this process proves nothing about a job that it is not running.
_STARTED = f"""SELECT job.id, attempts, task_name, last_heartbeat::text FROM procrastinate_jobs AS job
    LEFT JOIN procrastinate_workers AS worker ON worker.id = worker_id AND worker_id <> ALL (%(workers)s::bigint[])
    WHERE status = 'doing' AND {_IN_QUEUES}"""
_WAITING = f"""SELECT id FROM procrastinate_jobs AS job
    WHERE status = 'todo' AND coalesce(scheduled_at <= now(), true) AND {_IN_QUEUES} AND NOT EXISTS (
        SELECT FROM procrastinate_jobs WHERE lock = job.lock
        AND (status = 'doing' OR status = 'todo' AND (-priority, id) < (-job.priority, job.id))
    ) ORDER BY priority DESC, id LIMIT 1"""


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


async def run_worker(app: App, *, stalled_after: float = 15, stop: asyncio.Event | None = None, **options: Any) -> None:
    """Run the jobs of an open application until `stop` is set or, without `stop`, until SIGTERM or SIGINT.

    Jobs run at least once. Those of a worker without a heartbeat for `stalled_after` seconds are queued again.
    `options` are those of `App.run_worker_async`.
    """
    if stalled_after <= 0:
        raise ValueError("stalled_after must be positive")
    options = {"fetch_job_polling_interval": POLL_INTERVAL_S, **app.worker_defaults, **options}
    stopping = stop or asyncio.Event()
    with contextlib.nullcontext() if stop else signals.on_stop(stopping.set):
        await _Supervisor(app, stalled_after / HEARTBEATS_PER_TIMEOUT, stopping, options).run()


class _Supervisor:
    def __init__(self, app: App, interval_s: float, stop: asyncio.Event, options: dict[str, Any]) -> None:
        self._app = app
        self._query = app.connector.execute_query_all_async
        self._interval_s = interval_s
        self._stop = stop
        self._queues = list(options.get("queues") or ()) or None
        self._options: Any = options | {
            "install_signal_handlers": False,
            "update_heartbeat_interval": interval_s,
            "stalled_worker_timeout": PRUNE_AFTER_S,  # after an outage, the heartbeats of live workers are also old
            "worker_middleware": [self._run_job, *(options.get("worker_middleware") or ())],
        }
        self._slots = asyncio.Semaphore(options.get("concurrency", 1))  # shared with the workers that are stopping
        self._running: dict[tuple[int | None, int], int | None] = {}
        """The worker of each job ID and attempt number."""
        self._worker_id: int | None = None
        self._jobs_started = 0

    async def run(self) -> None:
        stopped = asyncio.create_task(self._stop.wait())
        sweeper = asyncio.create_task(self._sweep())
        tasks: set[asyncio.Task[Any]] = {stopped}
        try:
            while not self._stop.is_set():
                current = {asyncio.create_task(self._work()), asyncio.create_task(self._wait_for_neglected_job())}
                tasks = {task for task in tasks if not task.done()} | current
                try:
                    done, _ = await asyncio.wait({*current, stopped, sweeper}, return_when=asyncio.FIRST_COMPLETED)
                finally:
                    for task in current:
                        task.cancel()  # the worker first completes its jobs
                if any(task.result() for task in done):
                    return
        finally:
            stopped.cancel()
            while self._running:  # noqa: ASYNC110
                await asyncio.sleep(RETRY_DELAY_S)
            await asyncio.wait(tasks, timeout=self._interval_s * HEARTBEATS_PER_TIMEOUT)
            for task in (*tasks, sweeper):
                while task.cancel():  # a database error can take the place of the cancellation
                    await asyncio.wait([task], timeout=RETRY_DELAY_S)

    async def _work(self) -> bool:
        """Run one worker. Return whether no other has to follow it."""
        self._worker_id = None
        try:
            if not await self._app.check_connection_async():
                raise RuntimeError("the job tables do not exist; create them with `procrastinate schema --apply`")
            await self._app.run_worker_async(**self._options)
            if not self._options.get("wait", True):
                return True
        except ConnectorException as error:
            log.warning("the worker failed and is started again: %r", error.__cause__)
        await asyncio.sleep(RETRY_DELAY_S)
        return False

    async def _wait_for_neglected_job(self) -> None:
        """Return once a job waits despite a free slot. A failed worker fetches none, but ends only after its jobs."""
        previous = None
        while True:
            await asyncio.sleep(self._options["fetch_job_polling_interval"] + self._interval_s)
            current = None
            with contextlib.suppress(ConnectorException):
                if not self._slots.locked() and (rows := await self._query(_WAITING, queues=self._queues)):
                    current = (rows, self._jobs_started)
            if current is not None and current == previous:
                return
            previous = current

    async def _run_job(self, call_next: Callable[[], Awaitable[Any]], context: JobContext, worker: object) -> Any:
        job = context.job
        self._jobs_started += 1
        self._worker_id = job.worker_id
        self._running[job.id, job.attempts] = job.worker_id
        try:
            async with self._slots:
                return await call_next()
        finally:
            try:
                await self._wait_until_recordable(job.id, job.attempts)
            finally:
                self._running.pop((job.id, job.attempts), None)

    async def _wait_until_recordable(self, job_id: int | None, attempts: int) -> None:
        """Wait for the database and for a later run of the job: procrastinate records a result once, unchecked."""
        while True:
            try:
                if not await self._query(_REASSIGNED, id=job_id, attempts=attempts):
                    return
            except ConnectorException as error:
                log.warning("could not record the state of job %s: %r", job_id, error.__cause__)
                if self._stop.is_set():
                    return
            await asyncio.sleep(RETRY_DELAY_S)

    async def _sweep(self) -> None:
        """Queue jobs again whose heartbeat stays the same. Rounds are counted, not time, so an outage stalls none."""
        rounds: dict[tuple[Any, ...], int] = {}
        while True:
            await asyncio.sleep(self._interval_s)
            busy = set(self._running.values())
            try:
                if busy:  # a worker that is stopping sends no heartbeats
                    await self._app.connector.execute_query_async(_HEARTBEAT, workers=list(busy))
                rows = await self._query(_STARTED, queues=self._queues, workers=list({*busy, self._worker_id} - {None}))
                jobs = [tuple(row.values()) for row in rows if (row["id"], row["attempts"]) not in self._running]
                rounds = {job: rounds.get(job, 0) + 1 for job in jobs}
                for job in jobs:
                    if rounds[job] > HEARTBEATS_PER_TIMEOUT:
                        await self._recover(*job[:3])
            except ConnectorException as error:
                log.warning("could not look for stalled jobs: %r", error.__cause__)
                rounds = {}

    async def _recover(self, job_id: int, attempts: int, task_name: str) -> None:
        strategy = getattr(self._app.tasks.get(task_name), "retry_strategy", None)
        limit = (getattr(strategy, "max_attempts", None) or math.inf) if strategy else 0
        if attempts >= limit + EXTRA_ATTEMPTS:
            log.error("job %s of task %s has stalled too often and is marked as failed", job_id, task_name)
            await self._query(_FINISH, id=job_id, attempts=attempts)
            return
        log.warning("job %s of task %s has stalled and is queued again", job_id, task_name)
        # procrastinate marks it as failed instead if a job with the same queueing lock is waiting.
        await self._query(_RETRY, id=job_id, attempts=attempts)
