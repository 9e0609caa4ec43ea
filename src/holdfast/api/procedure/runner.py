"""The runner of resumable procedures.

A command opens a procedure, builds its steps and runs them::

    async with open_procedure(cluster, ProcedureRecord(kind, name, title, resume, abort), progress) as procedure:
        if procedure.is_new:
            await procedure.save(target="n2")
        await procedure.run(build_steps(procedure.data))
        await procedure.finish()

The record is created by the first write, so a command that fails in its preflight checks leaves none.
"""

import asyncio
import contextlib
import os
import time
from collections.abc import AsyncIterator, Sequence
from dataclasses import replace
from typing import Any

from holdfast.api.client import ClusterClient
from holdfast.api.cluster_move import read_move
from holdfast.api.procedure import rules
from holdfast.api.procedure.types import (
    PlannedStep,
    ProcedureKind,
    ProcedureRecord,
    ProcedureStatus,
    ProcedureStep,
    Progress,
    RunnerRecord,
)
from holdfast.api.requests import describe_requester, record_audit_event
from holdfast.core.config.timeouts import ProcedureTimeouts
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import DcsUnavailableError, HoldfastError
from holdfast.dcs.interface import ABSENT_REVISION, DcsLease
from holdfast.system import schedule
from holdfast.system.waiting import Wait

_TIMEOUTS = ProcedureTimeouts()


class ProcedureConflictError(HoldfastError):
    """Another command runs this procedure, or another procedure excludes it."""


async def read_procedure(cluster: ClusterClient, kind: ProcedureKind, name: str = "") -> ProcedureRecord | None:
    """Return the record of an unfinished procedure."""
    entry = await cluster.dcs().get(DcsKeys(cluster.name).procedure(kind, name))
    return None if entry is None else ProcedureRecord.from_json(entry.value)


async def list_procedures(cluster: ClusterClient, kind: ProcedureKind | None = None) -> list[ProcedureStatus]:
    """Return the status of the unfinished procedures, or of those of one kind."""
    keys = DcsKeys(cluster.name)
    records = [ProcedureRecord.from_json(entry.value) for entry in (await cluster.dcs().list(keys.procedures)).entries]
    entries = (await cluster.dcs().list(keys.procedure_runners)).entries if records else ()
    runners = [RunnerRecord.from_json(entry.value) for entry in entries]
    return [rules.build_status(record, runners) for record in records if kind in (None, record.kind)]


@contextlib.asynccontextmanager
async def open_procedure(
    cluster: ClusterClient, initial: ProcedureRecord, progress: Progress, *, dry_run: bool = False
) -> AsyncIterator[Procedure]:
    """Claim a procedure and load its record, or use ``initial`` if it has none. Raises `ProcedureConflictError`.

    With ``dry_run``, nothing is claimed, written or executed.
    """
    procedure = Procedure(cluster, initial, progress, dry_run=dry_run)
    if dry_run:
        await procedure.load()
        yield procedure
        return
    claim = _Claim(cluster, RunnerRecord(initial.kind, initial.name, initial.title, describe_requester(), os.getpid()))
    try:
        await claim.acquire(progress)
        async with claim.keep():
            await procedure.load()
            yield procedure
    finally:
        await claim.release()


async def forget_procedure(
    cluster: ClusterClient, kind: ProcedureKind, name: str, progress: Progress, *, force: bool, dry_run: bool
) -> None:
    """Remove the record of a procedure, even an unreadable one. Nothing is undone, and no database is contacted.

    Raises `ProcedureConflictError` while a command runs it. Raises `HoldfastError` if it has no record or, without
    ``force``, if it is an upgrade that can still move the clients.
    """
    key = DcsKeys(cluster.name).procedure(kind, name)
    title = f"the {kind} {name}".rstrip()
    claim = _Claim(cluster, RunnerRecord(kind, name, title, describe_requester(), os.getpid()))
    try:
        if not dry_run:
            await claim.acquire(progress)
        if await cluster.dcs().get(key) is None:
            raise HoldfastError(f"cannot forget {title}: it has no record. See `holdfast cluster procedure list`")
        if kind is ProcedureKind.UPGRADE and not force:
            await _require_final_move(cluster)
        if dry_run:
            return
        async with claim.keep():
            await cluster.dcs().delete(key)
    finally:
        await claim.release()
    await record_audit_event(cluster, "procedure.forgotten", procedure=kind, title=title)


async def _require_final_move(cluster: ClusterClient) -> None:
    move = await read_move(cluster)
    if move is not None and not move.is_final:
        raise HoldfastError(
            f"cannot forget the upgrade: the choice between clusters {move.source} and {move.target} is not final, "
            "and no command could make it afterwards. Run `holdfast upgrade major abort` or `finish`, or use --force"
        )


class Procedure:
    """A procedure that this process has claimed. Methods raise `DcsUnavailableError` and `ProcedureConflictError`."""

    def __init__(self, cluster: ClusterClient, initial: ProcedureRecord, progress: Progress, *, dry_run: bool) -> None:
        self.record = replace(initial, started_at_s=time.time())
        self.progress = progress
        self.dry_run = dry_run
        self.is_new = True
        """True if the procedure had no record when it was opened."""
        self._cluster = cluster
        self._key = DcsKeys(cluster.name).procedure(initial.kind, initial.name)
        self._revision = ABSENT_REVISION
        self._writing = asyncio.Lock()
        self._unconfirmed: set[bytes] = set()
        self._report_at_s = 0.0

    @property
    def data(self) -> dict[str, Any]:
        return self.record.data

    async def load(self) -> None:
        """Read the record, or check that the procedure may start."""
        if (entry := await self._cluster.dcs().get(self._key)) is not None:
            self.record = ProcedureRecord.from_json(entry.value)
            self._revision = entry.revision
            self.is_new = False
            return
        for other in await list_procedures(self._cluster):
            if rules.excludes_procedure(self.record.kind, other.kind):
                raise ProcedureConflictError(
                    f"cannot start {self.record.title}: {other.title} is unfinished. {rules.describe_commands(other)}"
                    ". If that is impossible, see `holdfast cluster procedure forget --help`"
                )

    async def save(self, **data: Any) -> None:
        """Add JSON values to `data`, durably."""
        await self.update(data=self.data | data)

    async def report(self, detail: str) -> None:
        """Show the progress within a step, such as a row count, at most once per ``report_interval_ms``."""
        if time.monotonic() >= self._report_at_s:
            self._report_at_s = time.monotonic() + _TIMEOUTS.report_interval_ms / 1000
            self.progress(detail)
            await self._try_update(detail=detail)

    async def plan(self, steps: Sequence[ProcedureStep]) -> list[PlannedStep]:
        """Return the steps as ``--dry-run`` shows them, without executing any."""
        return [PlannedStep(s.name, s.description, await self._is_done(s), s.is_irreversible) for s in steps]

    async def run(self, steps: Sequence[ProcedureStep]) -> None:
        """Execute the steps that are not done, in order. A step's exception is recorded and raised."""
        if self.record.is_aborting:
            raise HoldfastError(
                f"cannot continue {self.record.title}: it is partly aborted. Run `{self.record.abort_command}`"
            )
        for number, step in enumerate(() if self.dry_run else steps, 1):
            if await self._is_done(step):
                continue
            reached = self.record.point_of_no_return or (step.description if step.is_irreversible else None)
            begun = tuple(dict.fromkeys((*self.record.begun, step.name)))
            activity = f"step {number} of {len(steps)}: {step.description}"
            async with self._executing(activity, begun=begun, point_of_no_return=reached):
                await step.action()
            await self.update(done=tuple(dict.fromkeys((*self.record.done, step.name))), detail="")

    async def undo(self, steps: Sequence[ProcedureStep], **changes: Any) -> None:
        """Undo those of ``steps`` that have begun, in reverse order, so that `run` would execute them again."""
        for step in reversed(() if self.dry_run else steps):
            if step.name not in self.record.begun and not await self._is_done(step):
                continue
            done = tuple(name for name in self.record.done if name != step.name)
            if step.undo is not None:
                async with self._executing(f"undoing: {step.description}", done=done, **changes):
                    await step.undo()
            await self.update(done=done, begun=tuple(n for n in self.record.begun if n != step.name), **changes)

    async def abort(self, steps: Sequence[ProcedureStep]) -> None:
        """Undo the steps and remove the record. Raises `HoldfastError` after the point of no return."""
        if (reached := self.record.point_of_no_return) is not None:
            raise HoldfastError(
                f"cannot abort {self.record.title}: a step that cannot be undone has begun ({reached}). "
                f"Run `{self.record.resume_command}` to complete it"
            )
        await self.undo(steps, is_aborting=True)
        await self._remove("procedure.aborted")

    async def wait_for_operator(self, activity: str, resume_command: str) -> None:
        """Record that the next steps run only when the operator gives ``resume_command``."""
        await self.update(is_waiting=True, activity=activity, detail="", error=None, resume_command=resume_command)

    async def finish(self) -> None:
        """Remove the record of a completed procedure."""
        await self._remove("procedure.finished")

    async def update(self, **changes: Any) -> None:
        """Change fields of the record, durably. A short outage of the DCS only delays the call."""
        wait = Wait(_TIMEOUTS.dcs_outage_ms / 1000)
        while True:
            try:
                return await self._write(changes)
            except DcsUnavailableError:
                if not await wait.pause():
                    raise

    async def _try_update(self, **changes: Any) -> None:
        with contextlib.suppress(DcsUnavailableError):
            await self._write(changes)

    async def _write(self, changes: dict[str, Any]) -> None:
        async with self._writing:
            self.record = replace(self.record, **changes)
            if self.dry_run:
                return
            dcs = self._cluster.dcs()
            value = self.record.to_json()
            is_first = self._revision == ABSENT_REVISION
            self._unconfirmed.add(value)
            while (revision := await dcs.compare_and_swap(self._key, value, self._revision)) is None:
                entry = await dcs.get(self._key)
                if entry is None or entry.value not in self._unconfirmed:  # else an earlier attempt had succeeded
                    raise ProcedureConflictError(
                        f"stopped {self.record.title}: another command has taken it over. See `holdfast status`"
                    )
                self._revision = entry.revision
            self._revision = revision
            self._unconfirmed.clear()
        if is_first:
            await self._audit("procedure.started")

    async def _is_done(self, step: ProcedureStep) -> bool:
        return step.name in self.record.done if step.is_done is None else await step.is_done()

    @contextlib.asynccontextmanager
    async def _executing(self, activity: str, **changes: Any) -> AsyncIterator[None]:
        await self.update(activity=activity, detail="", error=None, is_waiting=False, **changes)
        self.progress(activity)
        try:
            yield
        except Exception as error:
            message = str(error).partition("\n")[0] or type(error).__name__
            with contextlib.suppress(ProcedureConflictError):
                await self._try_update(error=message)
            await self._audit("procedure.failed", step=activity)
            raise

    async def _remove(self, event: str) -> None:
        if not self.dry_run and self._revision != ABSENT_REVISION:
            await self.update()  # fails if another command has taken over
            await self._cluster.dcs().delete(self._key)
            self._revision = ABSENT_REVISION
            await self._audit(event)

    async def _audit(self, event: str, **detail: str) -> None:
        await record_audit_event(self._cluster, event, procedure=self.record.kind, title=self.record.title, **detail)


class _Claim:
    """A lock in the DCS: each command writes a leased key, and the one with the lowest revision proceeds."""

    def __init__(self, cluster: ClusterClient, runner: RunnerRecord) -> None:
        self._dcs = cluster.dcs()
        self._prefix = DcsKeys(cluster.name).procedure_runners
        self._runner = runner
        self._lease: DcsLease | None = None
        self._revision = ABSENT_REVISION

    async def acquire(self, progress: Progress) -> None:
        """Wait as long as the lease of a killed command can last, then raise `ProcedureConflictError`."""
        wait = Wait(_TIMEOUTS.lease_s * 1.5)
        is_announced = False
        while (other := await self._try_acquire()) is not None:
            owner = f"{other.operator} (process {other.pid}) is running {other.title}"
            if wait.has_expired():
                raise ProcedureConflictError(f"cannot proceed: {owner}. Wait for that command, or interrupt it")
            if not is_announced:
                is_announced = True
                progress(f"checking whether {owner}")
            await wait.pause()

    async def _try_acquire(self) -> RunnerRecord | None:
        """Renew or write the claim, and return an older one that excludes it."""
        if self._lease is None or not await self._dcs.keep_alive(self._lease):
            self._lease = None
            lease = await self._dcs.grant_lease(_TIMEOUTS.lease_s)
            self._revision = await self._dcs.put(f"{self._prefix}{lease.id:x}", self._runner.to_json(), lease)
            self._lease = lease
        entries = (await self._dcs.list(self._prefix)).entries
        older = (RunnerRecord.from_json(entry.value) for entry in entries if entry.revision < self._revision)
        return next((other for other in older if rules.excludes_runner(self._runner, other)), None)

    @contextlib.asynccontextmanager
    async def keep(self) -> AsyncIterator[None]:
        """Renew the claim, and interrupt the block if another command has taken over after the lease expired."""

        async def renew() -> None:
            while True:
                await schedule.delay(_TIMEOUTS.lease_s / 4)
                with contextlib.suppress(DcsUnavailableError):
                    if await self._try_acquire() is not None:
                        return interruption.reschedule(0)

        try:
            async with asyncio.timeout(None) as interruption:
                renewal = asyncio.create_task(renew())
                try:
                    yield
                finally:
                    renewal.cancel()
        except TimeoutError:
            if not interruption.expired():
                raise
            raise ProcedureConflictError(
                f"stopped {self._runner.title}: its lease expired and another command has started. "
                "See `holdfast status`"
            ) from None

    async def release(self) -> None:
        if self._lease is not None:
            with contextlib.suppress(DcsUnavailableError):
                await self._dcs.revoke_lease(self._lease)
