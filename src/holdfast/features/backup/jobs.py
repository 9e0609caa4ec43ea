"""Long jobs that an agent runs independently of the command that started them, and the lock that orders them.

The lock is one leased DCS key per job. Of two conflicting jobs, the one whose key has the lower revision holds it.
`holdfast.features.backup.operations.run_job` is the command's side.
"""

import asyncio
import contextlib
import secrets
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final

import structlog
from aiohttp import web
from pydantic import JsonValue, ValidationError

from holdfast.api.service import AgentContext, ServiceRoute, build_error_response
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import (
    BackupError,
    ConfigurationError,
    DcsUnavailableError,
    HoldfastError,
    HostEnvironmentError,
)
from holdfast.core.model.json_record import get_adapter
from holdfast.dcs.interface import DcsLease
from holdfast.features.backup import routes
from holdfast.features.backup.types import JobAccess, JobProgress, JobStatus
from holdfast.system import schedule
from holdfast.system.tasks import cancel_and_wait

log = structlog.get_logger(__name__)

JOB_LEASE_S = 15
"""Time for which the job of a failed agent, such as a backup, still prevents other jobs."""


_KEPT_JOBS: Final = 20
_LOCK_RETRIES: Final = 3


@dataclass(frozen=True, slots=True)
class _JobKind:
    request_type: type
    function: Callable[[Any, JobProgress], Awaitable[object]]
    access: JobAccess
    repository: int


class JobRunner:
    """The jobs of one agent. They are cancelled when `run` is."""

    def __init__(self, agent: AgentContext) -> None:
        self._agent = agent
        self._node = agent.settings.node.name
        self._prefix = DcsKeys(agent.settings.cluster.name).backup_jobs
        self._kinds: dict[str, _JobKind] = {}
        self._jobs: dict[str, JobStatus] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._starting = asyncio.Lock()

    def register[RequestT](
        self,
        kind: str,
        request_type: type[RequestT],
        function: Callable[[RequestT, JobProgress], Awaitable[object]],
        access: JobAccess,
        repository: int = 1,
    ) -> None:
        """Offer a job. Its request and its result are dataclasses, and it fails by raising `HoldfastError`.

        ``kind`` is a noun for messages. The request is stored in the DCS, so it must contain no secret.
        """
        self._kinds[kind] = _JobKind(request_type, function, access, repository)

    async def run(self) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            await cancel_and_wait(*self._tasks.values())

    def get_status(self, job_id: str) -> JobStatus | None:
        return self._jobs.get(job_id)

    async def wait(self, job_id: str) -> None:
        """Wait until a job of this agent has ended."""
        if job_id in self._tasks:
            await asyncio.wait([self._tasks[job_id]])

    def cancel(self, job_id: str, reason: str) -> None:
        """End a job of this agent, if it is still running, with the error ``reason``."""
        if job_id in self._tasks and self._jobs[job_id].error is None:
            self._update(job_id, error=reason)
            self._tasks[job_id].cancel()

    async def start(self, kind: str, parameters: JsonValue) -> JobStatus:
        """Start a job and return it, or else return the job, on any node, that prevents it or is identical.

        Raises `ConfigurationError` for an invalid request, and `DcsUnavailableError`.
        """
        try:
            request = get_adapter(self._kinds[kind].request_type).validate_python(parameters)
        except (KeyError, ValidationError) as error:
            raise ConfigurationError(
                f"the agent refused the job {kind!r}: use the same version of Holdfast for the command and the agents"
            ) from error
        now_ms = round(self._agent.dcs.clock.wall_ms)
        job = JobStatus(secrets.token_hex(8), kind, parameters, self._kinds[kind].access, self._node, now_ms)
        job = replace(job, repository=self._kinds[kind].repository)
        async with self._starting:
            holder = await self._acquire_with_retry(job)
            if isinstance(holder, JobStatus):
                return holder
            for finished in [job_id for job_id in self._jobs if job_id not in self._tasks][:-_KEPT_JOBS]:
                del self._jobs[finished]
            self._jobs[job.id] = job
            self._tasks[job.id] = asyncio.create_task(self._supervise(job, request, holder))
            await schedule.yield_now()  # a task that is cancelled before its first step would not release the lock
        return job

    async def _acquire_with_retry(self, job: JobStatus) -> DcsLease | JobStatus:
        """Repeat `_acquire`, because the DCS client allows more time after each timeout."""
        for _ in range(_LOCK_RETRIES):
            with contextlib.suppress(DcsUnavailableError):
                return await self._acquire(job)
        return await self._acquire(job)

    async def _acquire(self, job: JobStatus) -> DcsLease | JobStatus:
        """Return the lease of the job's lock, or the older job that conflicts with it."""
        dcs = self._agent.dcs
        lease = await dcs.grant_lease(JOB_LEASE_S)
        revision = await dcs.put(self._prefix + job.id, job.to_json(), lease)
        for entry in (await dcs.list(self._prefix)).entries:
            other = JobStatus.from_json(entry.value)
            if entry.revision >= revision:
                continue
            if other.node == self._node and other.id not in self._tasks:  # left by this agent's previous process
                await dcs.delete(entry.key)
            elif other.conflicts_with(job):
                await dcs.revoke_lease(lease)
                return other
        return lease

    async def _supervise(self, job: JobStatus, request: object, lease: DcsLease) -> None:
        renewal = asyncio.create_task(self._renew_lock(job, lease))
        failure: str | None = f'internal error: see "service.failed" in the log of the agent of {self._node}'
        try:
            if await self._agent.services.run_once(partial(self._execute, job, request), job.kind):
                failure = None
        except asyncio.CancelledError:
            failure = f"the agent of {self._node} was stopped during the {job.kind}: run the command again"
            raise
        finally:
            error = self._jobs[job.id].error or failure
            log.info("job.finished", kind=job.kind, id=job.id, error=error)
            try:
                await cancel_and_wait(renewal)
                with contextlib.suppress(DcsUnavailableError):  # the lease expires
                    await self._agent.dcs.delete(self._prefix + job.id)
            finally:
                del self._tasks[job.id]
                self._update(job.id, error=error, is_finished=True)  # only now, so that no new request attaches to it

    async def _execute(self, job: JobStatus, request: object) -> None:
        def report(phase: str, fraction: float | None) -> None:
            self._update(job.id, phase=phase, fraction=fraction)

        log.info("job.started", kind=job.kind, id=job.id)
        try:
            result = await self._kinds[job.kind].function(request, report)
        except HoldfastError as error:
            self._update(
                job.id, error=str(error), is_refused=isinstance(error, ConfigurationError | HostEnvironmentError)
            )
        else:
            self._update(job.id, result=get_adapter(type(result)).dump_python(result, mode="json"))

    async def _renew_lock(self, job: JobStatus, lease: DcsLease) -> None:
        """Keep the lock. A job continues while the DCS is unavailable, and ends if another has taken its place."""
        while True:
            await schedule.delay(JOB_LEASE_S / 3)
            with contextlib.suppress(DcsUnavailableError):
                if await self._agent.dcs.keep_alive(lease):
                    continue
                holder = await self._acquire(job)
                if isinstance(holder, JobStatus):
                    reason = f"{self._node} lost contact with the DCS, and {holder.node} has started a {holder.kind}"
                    return self.cancel(job.id, f"the {job.kind} was cancelled: {reason}. Run the command again")
                lease = holder

    def _update(self, job_id: str, **changes: Any) -> None:
        self._jobs[job_id] = replace(self._jobs[job_id], **changes)


def build_routes(runner: JobRunner) -> list[ServiceRoute]:
    """Return the routes that start, show and cancel a job."""

    async def handle(request: web.Request) -> web.Response:
        job_id = request.query.get("id", "")
        try:
            if request.method == "POST":
                kind = request.query.get("kind", "")
                parameters = await request.json()
                return web.json_response(body=(await asyncio.shield(runner.start(kind, parameters))).to_json())
        except ValueError:
            return build_error_response(ConfigurationError("the body must be JSON"))
        except HoldfastError as error:
            return build_error_response(error)
        if request.method == "DELETE":
            runner.cancel(job_id, "the job was cancelled by the operator")
        if (job := runner.get_status(job_id)) is None:
            return build_error_response(BackupError("the agent does not know the job, because it has been restarted"))
        return web.json_response(body=job.to_json())

    return [route.bind(handle) for route in (routes.START_JOB, routes.GET_JOB, routes.CANCEL_JOB)]
