"""SQL and file access on a server that no agent manages."""

import asyncio
import contextlib
import hashlib
import json
import os
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import psycopg
from psycopg.conninfo import make_conninfo

from holdfast.core.config.settings import NodeSettings
from holdfast.core.model.errors import ConfigurationError, HoldfastError, HostEnvironmentError, PostgresError
from holdfast.core.model.lsn import Lsn, TimelineHistory, WalPosition
from holdfast.core.model.secret import Secret
from holdfast.core.model.session_options import ALLOW_DDL
from holdfast.features.adopt.types import FormerSlot, LoginRole, Parameter, ServerFacts, Slot, WalSenderInfo
from holdfast.postgres.authentication import IS_PRIVILEGED_SQL, RULES_QUERY, build_hba_rules
from holdfast.postgres.config import CONF_FILE, REPLICATION_ROLE, read_secret
from holdfast.postgres.installation import find_installation
from holdfast.postgres.instance import Instance
from holdfast.postgres.inventory import (
    UNLOGGED_DATABASES_QUERY,
    read_database_inventory,
)
from holdfast.postgres.layout import PATRONI_FILE, InstanceLayout
from holdfast.postgres.role_repair import password_matches
from holdfast.postgres.session import DATABASE, UNTRACKED, connect, format_error
from holdfast.postgres.tls import build_verification_options
from holdfast.postgres.wal.timelines import list_timelines, locate_lsn, read_history
from holdfast.system.waiting import Wait

WAIT_TIMEOUT_S: Final = 60
_POLL_S: Final = 0.02
_SESSION_SETTINGS: Final = {
    **UNTRACKED,
    "synchronous_commit": "local",  # the quorum may be the very thing that has to be changed
    "session_replication_role": "replica",
    ALLOW_DDL: "on",  # the data may have been restored to a time during a major upgrade
    "log_statement": "none",
    "log_min_duration_statement": "-1",
    "log_min_error_statement": "panic",
}
_STATUS_QUERY: Final = """
SELECT pg_is_in_recovery(), EXISTS (SELECT FROM pg_stat_wal_receiver WHERE status = 'streaming'),
       CASE WHEN pg_is_in_recovery() THEN greatest(pg_last_wal_receive_lsn(), pg_last_wal_replay_lsn())
            ELSE pg_current_wal_flush_lsn() END::text,
       CASE WHEN NOT pg_is_in_recovery() THEN pg_walfile_name(pg_current_wal_flush_lsn()) END,
       pg_size_bytes(current_setting('wal_segment_size')),
       (SELECT rolpassword FROM pg_authid WHERE rolname = 'postgres'),
       ARRAY(SELECT DISTINCT application_name FROM pg_stat_activity WHERE backend_type = 'client backend')
"""
_LOGIN_ROLES_QUERY: Final = f"""
SELECT rolname::text,
       ARRAY(WITH RECURSIVE groups (id) AS
                  (SELECT r.oid UNION SELECT roleid FROM pg_auth_members JOIN groups ON member = id)
             SELECT pg_get_userbyid(id)::text FROM groups),
       rolpassword IS NOT NULL OR rolname = 'postgres', {IS_PRIVILEGED_SQL}
  FROM pg_authid r WHERE rolcanlogin AND rolname <> '{REPLICATION_ROLE}' ORDER BY 1
"""
_ACCESS_QUERY: Final = """
SELECT ARRAY(SELECT 'pg_hba.conf line ' || line_number FROM pg_hba_file_rules WHERE type IS NULL),
       (SELECT count(*) FROM pg_stat_activity JOIN pg_stat_ssl USING (pid) WHERE client_addr IS NOT NULL AND NOT ssl)
"""
_UPSTREAM_QUERY: Final = "SELECT sender_host, sender_port FROM pg_stat_wal_receiver WHERE sender_host IS NOT NULL"
_COMMENT_QUERY: Final = """
SELECT coalesce(obj_description(oid, 'pg_namespace'), '') FROM pg_namespace WHERE nspname = 'holdfast'
"""
_PARAMETERS_QUERY: Final = """
SELECT lower(name), current_setting(name), context = 'postmaster', source = 'command line' FROM pg_settings
"""
# A valid change that needs a restart is reported as an error too.
_FILE_SETTINGS_QUERY: Final = """
SELECT coalesce(sourcefile, ''), lower(f.name), f.setting,
       CASE WHEN s.context IS DISTINCT FROM 'postmaster' AND error NOT LIKE '%without restarting%'
            THEN concat_ws(': ', sourcefile || ' line ' || sourceline, error) END
  FROM pg_file_settings f LEFT JOIN (SELECT name, context FROM pg_settings) s USING (name) ORDER BY seqno
"""
_SLOTS_QUERY: Final = """
SELECT slot_name::text, slot_type = 'physical', active FROM pg_replication_slots WHERE NOT temporary ORDER BY 1
"""
_SENDERS_QUERY: Final = """
SELECT application_name, host(client_addr), state = 'streaming',
       CASE WHEN NOT pg_is_in_recovery() THEN (pg_current_wal_flush_lsn() - flush_lsn)::bigint END
  FROM pg_stat_replication
"""


@dataclass(frozen=True, slots=True)
class RunningServer:
    """A running server, with a superuser connection that was opened under the existing ``pg_hba.conf``."""

    instance: Instance
    connection: psycopg.AsyncConnection[tuple[Any, ...]]

    async def fetch(self, query: str, parameters: Sequence[object] = ()) -> list[tuple[Any, ...]]:
        """Run a statement and return its rows. Raises `PostgresError`."""
        try:
            cursor = await self.connection.execute(query.encode(), parameters or None)
            return await cursor.fetchall() if cursor.description else []
        except psycopg.Error as error:
            raise PostgresError(f"PostgreSQL: {format_error(error)}") from error

    async def read_schema_comment(self) -> str | None:
        return next((comment for (comment,) in await self.fetch(_COMMENT_QUERY)), None)

    async def list_senders(self) -> tuple[WalSenderInfo, ...]:
        return tuple(WalSenderInfo(*row) for row in await self.fetch(_SENDERS_QUERY))

    async def drop_unused_slots(self, names: Sequence[str]) -> None:
        query = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = ANY(%s)"
        await self.fetch(f"{query} AND slot_type = 'physical' AND NOT active", (list(names),))

    async def drop_copied_slots(self, names: Sequence[str]) -> None:
        await self.fetch("SELECT pg_drop_replication_slot(name) FROM unnest(%s::name[]) name", (list(names),))

    async def read_facts(self) -> ServerFacts:
        """Inspect the server without changing it. Raises `PostgresError` and OSError."""
        layout = self.instance.layout
        (status,) = await self.fetch(_STATUS_QUERY)
        is_standby, is_streaming, lsn, segment, segment_bytes, secret, applications = status
        if is_standby:
            position, history = locate_lsn(layout.wal_dir, Lsn.parse(lsn), segment_bytes)
        else:
            position = WalPosition(int(segment[:8], 16), Lsn.parse(lsn))
            history = _require_history(layout, position.timeline)
        parameters = await self.fetch(_PARAMETERS_QUERY)
        rows = await self.fetch(_FILE_SETTINGS_QUERY)
        roles = await self.fetch(_LOGIN_ROLES_QUERY)
        ((hba_errors, unencrypted_count),) = await self.fetch(_ACCESS_QUERY)
        entries = [(Path(file).name, name, value) for file, name, value, _ in rows if name]
        return ServerFacts(
            is_standby=is_standby,
            is_streaming=is_streaming,
            system_identifier=layout.read_system_identifier() or "",
            position=position,
            history=history,
            newest_timeline=max(list_timelines(layout.wal_dir), default=1),
            parameters={name: Parameter(value, needs_restart) for name, value, needs_restart, _ in parameters},
            file_settings={n: v for file, n, v in entries if file not in (CONF_FILE, "postgresql.auto.conf")},
            auto_settings={name: value for file, name, value in entries if file == "postgresql.auto.conf"},
            command_line={name: value for name, value, _, is_option in parameters if is_option},
            file_errors=(*(error for *_, error in rows if error), *hba_errors),
            slots=tuple(Slot(*row) for row in await self.fetch(_SLOTS_QUERY)),
            senders=await self.list_senders(),
            applications=frozenset(applications),
            superuser_secret=None if secret is None else Secret(secret),
            login_roles=tuple(LoginRole(name, frozenset(groups), *flags) for name, groups, *flags in roles),
            hba_rules=build_hba_rules(await self.fetch(RULES_QUERY)),
            unencrypted_count=unencrypted_count,
            upstream=next(((host, port) for host, port in await self.fetch(_UPSTREAM_QUERY)), None),
            objects=await read_database_inventory(self.fetch),
            unlogged_databases=tuple(name for name, _ in await self.fetch(UNLOGGED_DATABASES_QUERY)),
            schema_comment=await self.read_schema_comment(),
            patroni=_read_patroni_configuration(layout.data_dir / PATRONI_FILE),
        )


def _require_history(layout: InstanceLayout, timeline: int) -> TimelineHistory:
    history = read_history(layout.wal_dir, timeline)
    if history is None:
        raise PostgresError(
            f"the history file of timeline {timeline} is missing in {layout.wal_dir}: copy it from the WAL archive"
        )
    return history


def _read_patroni_configuration(path: Path) -> dict[str, Any] | None:
    try:
        return dict(json.loads(path.read_bytes()))
    except FileNotFoundError:
        return None
    except ValueError as error:
        raise HoldfastError(f"{path} is not valid JSON: run `patronictl pause --wait`, which rewrites it") from error


def create_instance(settings: NodeSettings) -> Instance:
    """Return the node's instance without creating any file. Raises `ConfigurationError`."""
    postgres = settings.postgres
    major = InstanceLayout(postgres.data_dir, postgres.socket_dir, None).read_major_version()
    if major is None:
        raise ConfigurationError(
            f"postgres.data_dir = {str(postgres.data_dir)!r} is not a readable data directory: use the value of "
            "SHOW data_directory, and run this command as its owner"
        )
    installation = find_installation(postgres.bin_dir, None, postgres.os_user, major)
    if installation.major != major:
        raise ConfigurationError(f"the server is PostgreSQL {major}, not {installation}: set postgres.bin_dir")
    instance = Instance(postgres, settings.node.name, installation, settings.timeouts, settings.node.state_dir)
    if instance.layout.data_dir.stat().st_uid != (os.geteuid() if instance.user is None else instance.user.uid):
        raise ConfigurationError(f"{postgres.data_dir} belongs to another user: set postgres.os_user to its owner")
    return instance


@contextlib.asynccontextmanager
async def open_server(settings: NodeSettings) -> AsyncIterator[RunningServer]:
    """Connect to the node's server. Raises `ConfigurationError`; converts OSError to `HostEnvironmentError`."""
    instance = create_instance(settings)
    try:
        async with await _connect(instance) as connection:
            server = RunningServer(instance, connection)
            ((data_dir,),) = await server.fetch("SHOW data_directory")
            if not await asyncio.to_thread(instance.layout.data_dir.samefile, data_dir):
                raise ConfigurationError(
                    f"the server on port {settings.postgres.port} uses {data_dir}: correct postgres.data_dir or "
                    "postgres.port"
                )
            yield server
    except OSError as error:
        raise HostEnvironmentError(f"{error}: correct this and run the command again") from error
    finally:
        await instance.close()


async def _connect(instance: Instance) -> psycopg.AsyncConnection[tuple[Any, ...]]:
    settings = instance.settings
    password = read_secret(settings.superuser_password_file, "postgres.superuser_password_file")
    options: dict[str, Any] = {"host": str(instance.layout.socket_dir), "port": settings.port, "connect_timeout": 10}
    options |= {"user": "postgres", "password": password, "dbname": DATABASE, "application_name": "holdfast_adoption"}
    try:
        with _effective_user(None if instance.user is None else instance.user.uid):
            return await connect("", _SESSION_SETTINGS, major=instance.installation.major, **options)
    except psycopg.Error as error:
        raise ConfigurationError(
            f"could not connect to the server as postgres ({format_error(error)}): it must be running, and match "
            "postgres.socket_dir, postgres.port and postgres.superuser_password_file"
        ) from error


@contextlib.contextmanager
def _effective_user(uid: int | None) -> Iterator[None]:
    """Switch from root to the server's user, whom peer authentication expects."""
    previous = os.geteuid()
    os.seteuid(previous if uid is None else uid)
    try:
        yield
    finally:
        os.seteuid(previous)


async def connect_as_standby(
    instance: Instance, host: str, port: int, *, verify_name: bool = True
) -> psycopg.AsyncConnection[tuple[Any, ...]]:
    """Log in to an adopted server as the replication role, without any file of the agent. Raises `psycopg.Error`."""
    settings = instance.settings
    password = read_secret(settings.replication_password_file, "postgres.replication_password_file")
    tls = build_verification_options(None if settings.tls is None else settings.tls.ca_file)
    if tls and not verify_name:
        tls["sslmode"] = "verify-ca"
    conninfo = make_conninfo(host=host, port=port, user=REPLICATION_ROLE, dbname=DATABASE, connect_timeout=10, **tls)
    return await connect(conninfo, password=password)


async def drop_former_slot(instance: Instance, slot: FormerSlot) -> None:
    """Drop the slot, if it exists, once its WAL sender has exited. Raises `psycopg.Error` and `HoldfastError`."""
    selection = "FROM pg_replication_slots WHERE slot_name = %s AND slot_type = 'physical'"
    # The old primary_conninfo may name the server differently from its certificate.
    async with await connect_as_standby(instance, slot.host, slot.port, verify_name=False) as connection:

        async def is_dropped() -> bool:
            drop = f"SELECT pg_drop_replication_slot(slot_name) {selection} AND NOT active"
            await connection.execute(drop.encode(), (slot.name,))
            return not (await connection.execute(f"SELECT 1 {selection}".encode(), (slot.name,))).rowcount

        await wait_until(is_dropped, f"replication slot {slot.name} on {slot.host} is still in use: stop its client")


async def is_listening(host: str, port: int) -> bool:
    try:
        (await asyncio.to_thread(socket.create_connection, (host, port), 10)).close()
    except OSError:
        return False
    return True


def is_superuser_password(stored: str, password: str) -> bool:
    """Return whether the SCRAM or MD5 secret of role postgres belongs to ``password``."""
    md5 = hashlib.md5(f"{password}postgres".encode(), usedforsecurity=False).hexdigest()
    return stored == f"md5{md5}" or password_matches(stored, password)


async def wait_until(condition: Callable[[], Awaitable[bool]], failure: str) -> None:
    """Poll ``condition``. Raises `HoldfastError` with the text ``failure`` after `WAIT_TIMEOUT_S`."""
    if not await Wait(WAIT_TIMEOUT_S, poll_s=_POLL_S).until(condition):
        raise HoldfastError(f"{failure}, then run the command again")
