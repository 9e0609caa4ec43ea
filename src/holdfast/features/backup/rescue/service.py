"""The agent's part of ``holdfast restore rescue``.

The job runs on any node. Only the primary's own agent can connect to it as a superuser, so the job sends it the rows.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import replace

import aiohttp
import psycopg
from aiohttp import web

from holdfast.api.agent_client import CHUNK_BYTES, AgentClient, AgentUnavailableError
from holdfast.api.service import AgentContext, NotPrimaryError, Route, ServiceRoute, build_error_response
from holdfast.core.model.archive import DelayedStandbyReport
from holdfast.core.model.errors import BackupError, ConfigurationError, HoldfastError, PostgresError, StoredStateError
from holdfast.core.model.findings import Finding
from holdfast.core.model.json_record import JsonRecord
from holdfast.core.model.quoting import format_name
from holdfast.core.model.session_options import ALLOW_DDL
from holdfast.features.backup import routes
from holdfast.features.backup.archived_wal import read_archive
from holdfast.features.backup.archiver_client import ArchiverClient
from holdfast.features.backup.jobs import JobRunner
from holdfast.features.backup.recovery import find_programs
from holdfast.features.backup.rescue.cascades import describe_cascades
from holdfast.features.backup.rescue.delayed import DelayedStandby
from holdfast.features.backup.rescue.extraction import open_extraction
from holdfast.features.backup.rescue.load import load_table, resolve_subject
from holdfast.features.backup.rescue.standby import Workspace
from holdfast.features.backup.rescue.types import (
    LOAD_PATH,
    PREPARE_PATH,
    RESCUE_JOB,
    LoadRequest,
    RescuedTable,
    RescueRequest,
    RescueResult,
    RescueSubject,
)
from holdfast.features.backup.settings import BackupSettings
from holdfast.features.backup.timeouts import REPLAY_STALL_TIMEOUT_S
from holdfast.features.backup.types import JobAccess, JobProgress
from holdfast.postgres.admin import connect_admin
from holdfast.postgres.instance import Instance
from holdfast.postgres.session import APPLICATION_NAME, Connection
from holdfast.system.security.http_client import create_session
from holdfast.system.security.tokens import Tokens

_LENGTH_BYTES = 4


class RescueService:
    """The rescue job, the primary's routes for it, and the node's delayed standby."""

    def __init__(
        self,
        agent: AgentContext,
        instance: Instance,
        archiver: ArchiverClient,
        jobs: JobRunner,
        tokens: Tokens,
        report_findings: Callable[[list[Finding]], None],
    ) -> None:
        self._agent = agent
        self._instance = instance
        self._archiver = archiver
        self._tokens = tokens
        settings = agent.settings
        root = instance.salvage_dir.absolute().parent
        self._workspace = Workspace(
            instance.installation, instance.user, root / f"rescue-{instance.node}", settings.thresholds.disk_low_bytes
        )
        delayed_space = replace(self._workspace, directory=root / f"delayed-{instance.node}")
        self._delayed = DelayedStandby(
            settings.get(BackupSettings).delayed_standby_s,
            delayed_space,
            instance.layout.socket_dir / "delayed",
            archiver,
            report_findings,
        )
        self._lock = asyncio.Lock()
        jobs.register(RESCUE_JOB, RescueRequest, self._rescue, JobAccess.READ)

    async def run(self) -> None:
        async with self._lock:
            await self._workspace.clean_up()
        await self._delayed.run()

    @property
    def delayed_standby_report(self) -> DelayedStandbyReport | None:
        return self._delayed.report

    async def _rescue(self, request: RescueRequest, progress: JobProgress) -> RescueResult:
        if self._lock.locked():
            progress("Waiting for another rescue", None)
        # The delayed standby stops first, because it may be about to replay the event.
        async with self._lock, self._delayed.hold() as delayed:
            progress("Archiving the current WAL segment", None)
            subject = await self._call_primary(PREPARE_PATH, RescueSubject, request)
            repository = await self._archiver.open_for(request.time_ms, None)
            workspace = replace(self._workspace, installation=await find_programs(repository, self._instance))
            is_earlier = workspace.installation.major != self._instance.installation.major
            if is_earlier:
                subject = replace(subject, end_lsn=(await read_archive(repository)).end_lsn)
            async with open_extraction(repository, workspace, request, subject, progress) as extraction:
                past = await extraction.find(None if is_earlier else delayed)
                table = past.table.across_upgrade() if is_earlier else past.table
                schema = request.into_schema or f"rescue_{past.event.xid}"
                load = LoadRequest(request.dbname, subject, past.event.kind, table, schema, check_only=True)
                copy = await self._call_primary(LOAD_PATH, RescuedTable, load)
                if not request.dry_run:
                    load = replace(load, check_only=False)
                    copy = await extraction.export(
                        past, lambda rows: self._call_primary(LOAD_PATH, RescuedTable, load, rows)
                    )
        cascades = describe_cascades(request, past.event, (subject.schema, subject.name), schema, past.dependents)
        return RescueResult(
            format_name(subject.schema, subject.name),
            past.event,
            tuple(event for event in extraction.events if event != past.event),
            self._instance.node,
            extraction.backup.label if extraction.backup else None,
            copy,
            cascades,
            past.dropped_objects,
        )

    async def _call_primary[RecordT: JsonRecord](
        self, path: str, result_type: type[RecordT], header: JsonRecord, rows: AsyncIterator[bytes] | None = None
    ) -> RecordT:
        async def generate_body() -> AsyncIterator[bytes]:
            encoded = header.to_json()
            yield len(encoded).to_bytes(_LENGTH_BYTES) + encoded
            if rows is not None:
                async for chunk in rows:
                    yield chunk

        if (leader := self._agent.find_leader_record()) is None:
            raise BackupError("the cluster has no primary: see `holdfast status`, and run the command again")
        try:
            async with create_session(self._agent.settings.tls, aiohttp.ClientTimeout()) as session:
                client = AgentClient(session, leader.api_url, self._tokens.headers)
                return await client.call("POST", path, result_type.from_json, BackupError, 0, data=generate_body())
        except AgentUnavailableError as error:
            raise BackupError(
                f"could not use the agent of the primary {leader.member.node}: {error}. "
                "See `holdfast status`, and run the command again"
            ) from error

    async def prepare(self, body: aiohttp.StreamReader) -> RescueSubject:
        """Resolve the names of a request, and archive the WAL up to a new commit."""
        request = await _read_header(body, RescueRequest)
        if request.time_ms is not None and request.time_ms >= time.time() * 1000:
            raise ConfigurationError("--time is in the future on the primary's clock. A time without a zone is in UTC")
        async with self._connect(request.dbname) as connection:
            subject = await resolve_subject(connection, request.table)
        await self._archiver.wait_until_archived(subject.end_lsn)
        return subject

    async def load(self, body: aiohttp.StreamReader) -> RescuedTable:
        """Create the copy from the rows that follow the request."""
        request = await _read_header(body, LoadRequest)
        async with self._connect(request.dbname) as connection:
            copy = await load_table(connection, request, _read_rows(body))
        if copy.rows is not None:
            name = format_name(request.dbname, copy.schema, copy.name)
            self._agent.event_log.record("table.rescued", self._agent.epoch, copy=name, rows=copy.rows)
        return copy

    @asynccontextmanager
    async def _connect(self, dbname: str) -> AsyncIterator[Connection]:
        if not self._agent.serves_writes():
            raise NotPrimaryError(f"{self._instance.node} is not the primary any more: run the command again")
        settings = {ALLOW_DDL: "off", "synchronous_commit": "on"}
        try:
            async with await connect_admin(
                self._instance.build_superuser_conninfo(),
                settings,
                dbname=dbname,
                application_name=APPLICATION_NAME,
                close_on_cancel=True,
            ) as connection:
                yield connection
        except psycopg.Error as error:
            # The full text could quote a row.
            raise PostgresError(f"the rescue failed on the primary: {error.diag.message_primary or error}") from error


async def _read_rows(body: aiohttp.StreamReader) -> AsyncIterator[bytes]:
    """Yield the rest of a request. It ends early if the sender is lost, so that the transaction rolls back."""
    with suppress(TimeoutError):
        while not body.at_eof():
            async with asyncio.timeout(REPLAY_STALL_TIMEOUT_S):
                chunk = await body.read(4 * CHUNK_BYTES)
            yield chunk


async def _read_header[RecordT: JsonRecord](body: aiohttp.StreamReader, record_type: type[RecordT]) -> RecordT:
    try:
        return record_type.from_json(await body.readexactly(int.from_bytes(await body.readexactly(_LENGTH_BYTES))))
    except (asyncio.IncompleteReadError, StoredStateError) as error:
        raise ConfigurationError("invalid request: use the same version of Holdfast on every node") from error


def build_routes(service: RescueService) -> list[ServiceRoute]:
    """Return the routes that a rescue job calls on the primary."""

    def build(
        route: Route, method: Callable[[RescueService, aiohttp.StreamReader], Awaitable[JsonRecord]]
    ) -> ServiceRoute:
        async def handle(request: web.Request) -> web.Response:
            try:
                return web.json_response(body=(await method(service, request.content)).to_json())
            except HoldfastError as error:
                return build_error_response(error)
            except (ConnectionError, aiohttp.ClientPayloadError) as error:  # the job was cancelled
                raise web.HTTPBadRequest from error

        return route.bind(handle)

    return [build(routes.PREPARE_RESCUE, RescueService.prepare), build(routes.LOAD_RESCUED_TABLE, RescueService.load)]
