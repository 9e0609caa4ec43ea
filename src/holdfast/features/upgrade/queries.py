"""The SQL of an upgrade's logical replication and fence, on the primary of one cluster."""

import hashlib
import json
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Final

import psycopg
from psycopg.conninfo import make_conninfo

from holdfast.core.model.drain import ClientBackend
from holdfast.core.model.errors import PostgresError
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.quoting import quote_literal
from holdfast.features.upgrade import objects
from holdfast.features.upgrade.comparison import Scan, TableDigest, scan_table
from holdfast.features.upgrade.objects import FENCE_VALUE, LOCK_FENCE, NAME, SUBSCRIPTION
from holdfast.features.upgrade.rules import check_objects
from holdfast.features.upgrade.session import (
    BEGIN_SNAPSHOT,
    Rows,
    Session,
    build_subscription_options,
    check_keyless_tables,
    drop_slots,
    drop_subscription,
    read_as_owners,
    read_sequences,
    scan_as_owners,
    set_sequences,
    split_sequences,
)
from holdfast.features.upgrade.timeouts import CutoverTimeouts
from holdfast.features.upgrade.types import Refusal
from holdfast.features.upgrade.untrusted_code import UNTRUSTED_CODE
from holdfast.postgres.client_backends import list_client_backends, terminate_work
from holdfast.postgres.inventory import read_database_inventory
from holdfast.postgres.owner_login import read_table
from holdfast.postgres.schema import EMPTY_COMMIT
from holdfast.postgres.session import DATABASE, Connection, connect, format_error
from holdfast.system.tasks import gather_all

SequenceStates = dict[str, dict[str, tuple[int, bool]]]
"""``last_value`` and ``is_called``, by database and sequence."""

_TIMEOUTS: Final = CutoverTimeouts()
_EXACT_FORMATS: Final = ("extra_float_digits = 3", "datestyle = ISO", "intervalstyle = postgres")
"""Rows are sent as text. A subscriber requests these formats itself only from PostgreSQL 15 on."""
_WRITE_MARKER: Final = f"UPDATE {NAME}.marker SET number = number + 1 RETURNING number"
_READ_MARKER: Final = f"SELECT number FROM {NAME}.marker"
_LOCK_WRITERS: Final = f"LOCK {NAME}.marker IN EXCLUSIVE MODE"
_WRITERS: Final = """pg_locks LEFT JOIN pg_stat_activity USING (pid)
 WHERE locktype = 'transactionid' AND granted AND backend_type IS DISTINCT FROM 'autovacuum worker'"""
"""The transactions that have written anything, in any database. A prepared one has no process."""
_ALL_DATABASES: Final = (
    "SELECT datname FROM pg_database WHERE datallowconn AND datconnlimit <> -2 AND datname <> 'template1'"
)
"""A connection limit of -2 marks a database whose DROP was interrupted."""
_OTHER_DATABASES: Final = """
SELECT datname, datallowconn AND (datistemplate OR datname = 'template1') FROM pg_database
 WHERE datconnlimit <> -2 AND datname <> 'template0' AND datname <> ALL (%s) ORDER BY 1
"""
"""Each database outside a list, and whether it is a template that can be read."""
_CAPACITY: Final = """
SELECT name, setting::int, used FROM pg_settings JOIN (VALUES
    ('max_logical_replication_workers', 0), ('max_worker_processes', 2),
    ('max_replication_slots', 4 + (SELECT count(*) FROM pg_replication_slots WHERE slot_name !~ '^upgrade_')),
    ('max_wal_senders', 2 + (SELECT count(*) FROM pg_replication_slots WHERE slot_name !~ '^upgrade_'))
) AS limits (name, used) USING (name)
"""
"""The limits of which each database needs one unit, with the number that is used or kept in reserve."""
_USES_OBJECTS: Final = re.compile(rf"(?<![\w'\"]){NAME}\.")
_NOT_INSTALLED: Final = f"schema {NAME} is missing or belongs to another role: run `holdfast upgrade major abort`"


class _FencedSession(Session):
    """A session that verifies the upgrade's schema before each use.

    The owner of a database can give its name to a new one, and create functions under the upgrade's names there.
    """

    async def fetch(self, query: str, *values: object) -> Rows:
        if query != objects.INSTALL and _USES_OBJECTS.search(query):
            await self.require_installed()
        return await super().fetch(query, *values)

    async def require_installed(self) -> None:
        if not await self.fetch(objects.IS_INSTALLED):
            raise PostgresError(f"in {self.label}, {_NOT_INSTALLED}")


async def _read_version(
    reader: Connection, superuser: Connection, oid: int, name_parts: tuple[str, str], kind: str
) -> tuple[int, str]:
    """Return a value that changes with each write to a relation of a template."""
    try:
        ((number, version),) = await read_table(reader, oid, name_parts, objects.VERSIONS[kind])
    except psycopg.errors.InsufficientPrivilege:
        if kind != "r":
            raise
        rows = (await scan_table(reader, superuser, oid, name_parts, Scan(is_exported=True))).get_group()
        return rows.count, str(rows.stored)
    return number, str(version)


async def _log_exact_sequence_values(session: Session) -> None:
    """Keep a crash or failover from advancing the sequences, for which ``nextval`` logs 32 values in advance.

    Setting the cache size to its present value does that under a lock, whereas ``setval`` could undo a ``nextval``.
    """
    for sequence, cache_size in await session.fetch(objects.SEQUENCE_CACHE_SIZES):
        await session.alter(sequence, f"ALTER SEQUENCE {sequence} CACHE {cache_size}")


class ReplicatedDatabases:
    """The databases of one cluster that an upgrade replicates. Methods are idempotent, and raise `PostgresError`."""

    def __init__(self, dsn: str, databases: Sequence[str]) -> None:
        self._dsn = dsn
        self._sessions = {name: _FencedSession(dsn, name) for name in databases}
        self._snapshots = {name: _FencedSession(dsn, name) for name in databases}
        self._shared = self._sessions.get(DATABASE) or _FencedSession(dsn, DATABASE)
        self._sequences: dict[str, list[str]] = {}

    @classmethod
    @asynccontextmanager
    async def open(cls, dsn: str, *databases: str) -> AsyncIterator[ReplicatedDatabases]:
        # A connection to template1 would block CREATE DATABASE, and new databases would inherit the fence.
        self = cls(dsn, [name for name in databases if name != "template1"])
        try:
            yield self
        finally:
            for session in (self._shared, *self._sessions.values(), *self._snapshots.values()):
                await session.aclose()

    async def _for_each[T](self, action: Callable[[_FencedSession], Awaitable[T]]) -> dict[str, T]:
        return dict(zip(self._sessions, await gather_all(map(action, self._sessions.values())), strict=True))

    async def find_refusals(self) -> list[Refusal]:
        """Return the reasons why logical replication would fail or lose data. Changes nothing."""
        refusals = []
        for name, value, used in await self._shared.fetch(_CAPACITY):
            if value < (needed := used + len(self._sessions)):
                fix = f"run `holdfast config set {name}={needed}` and `holdfast restart --rolling`"
                refusals.append(Refusal(f"{name} = {value} is too low for {len(self._sessions)} databases", fix))
        for database, session in self._sessions.items():
            found = await session.fetch(objects.REFUSALS)
            found += check_objects(await read_database_inventory(session.fetch))
            found += await session.fetch(UNTRUSTED_CODE)
            found += await check_keyless_tables(session)
            refusals += (Refusal(f"in database {database}, {problem}", fix) for problem, fix in found)
        for database in await self._list_templates():
            async with self._open_template(database) as template:
                found = list(check_objects(await read_database_inventory(template.fetch)))
            refusals += (Refusal(f"in database {database}, {problem}", fix) for problem, fix in found)
        return refusals

    async def find_untrusted_code(self) -> list[Refusal]:
        """Return the ways in which a restore or a subscription could run another role's code as a superuser."""
        refusals: list[Refusal] = []
        for database, session in self._sessions.items():
            # In this order, because a session can prepare its transaction, and that can commit meanwhile.
            found = await session.fetch(objects.UNRESTRICTED_SESSIONS)
            found += await _wait_for_prepared_transactions(session)
            found += await session.fetch(UNTRUSTED_CODE)
            refusals += (Refusal(f"in database {database}, {problem}", fix) for problem, fix in found)
        return refusals

    async def prepare(self) -> None:
        """Create the role and the objects, refuse DDL, and give every table its trigger and its publication."""
        if not await self._shared.fetch_value("SELECT to_regrole(%s)", NAME):
            formats = "".join(f"; ALTER ROLE {NAME} SET {setting}" for setting in _EXACT_FORMATS)
            await self._shared.fetch(f"CREATE ROLE {NAME} LOGIN REPLICATION{formats}")
        await self._for_each(_prepare_database)

    async def record_template_versions(self) -> None:
        """Store the state in which the templates are copied, for `list_unreplicated_databases`."""
        versions = {}
        for name in await self._list_templates():
            async with self._open_template(name) as session:
                await _log_exact_sequence_values(session)
            versions[name] = await self._read_template_version(name)
        await self._shared.fetch(f"UPDATE {NAME}.definitions SET templates = %s::jsonb", json.dumps(versions))

    async def create_slots(self) -> Lsn:
        """Create the missing or invalidated slots, which waits for the transactions in progress.

        Returns a position from which all slots can stream, and that survives a failover.
        """
        position = Lsn(0)
        slot = "pg_replication_slots WHERE slot_name = %s"
        for session in self._sessions.values():
            drop = f"SELECT pg_drop_replication_slot(slot_name) FROM {slot} AND wal_status = 'lost'"
            await session.fetch(drop, session.slot)
            read = f"SELECT confirmed_flush_lsn::text FROM {slot}"
            create = "SELECT lsn::text FROM pg_create_logical_replication_slot(%s, 'pgoutput')"
            lsn = await session.fetch_value(read, session.slot) or await session.fetch_value(create, session.slot)
            position = max(position, Lsn.parse(lsn))
        await self._shared.fetch(EMPTY_COMMIT)
        return position

    async def set_password(self, password: str) -> None:
        secret = (await self._shared.connect()).pgconn.encrypt_password(password.encode(), b"", b"scram-sha-256")
        await self._shared.fetch(f"ALTER ROLE {NAME} PASSWORD {quote_literal(secret.decode())}")

    async def subscribe(self, proxies: list[tuple[str, str]], password: str, requires_tls: bool, start: Lsn) -> None:
        """Subscribe through the other cluster's proxies (host, port). A new subscription is disabled at ``start``."""
        hosts, ports = map(",".join, zip(*proxies, strict=True))
        base = make_conninfo(
            host=hosts,
            port=ports,
            user=NAME,
            password=password,
            sslmode="require" if requires_tls else "prefer",
            gssencmode="disable",
            connect_timeout=5,
            tcp_user_timeout=10_000,
        )
        for database, session in self._sessions.items():
            conninfo = quote_literal(make_conninfo(base, dbname=database))
            await session.fetch("SET track_activities = off")  # members of pg_monitor would see the password
            if await session.fetch(f"SELECT 1 FROM {SUBSCRIPTION}"):
                await session.fetch(f"ALTER SUBSCRIPTION {NAME} CONNECTION {conninfo}")
                continue
            options = f"{await build_subscription_options(session)}, copy_data = false, enabled = false"
            await session.fetch(
                f"CREATE SUBSCRIPTION {NAME} CONNECTION {conninfo} PUBLICATION {NAME} WITH ({options}); "
                f"{_build_origin_advance(start)}"
            )

    async def set_synchronous(self, is_synchronous: bool) -> None:
        """Choose whether each applied transaction waits for the standbys. If not, a failover can lose some."""
        level = "on" if is_synchronous else "false"  # the agent would replace "off", which is the default
        statement = f"ALTER SUBSCRIPTION {NAME} SET (synchronous_commit = {level})"
        await self._for_each(lambda session: session.fetch(statement))

    async def settle(self, generation: int, is_active: bool) -> None:
        """Open the fence and stop the subscriptions, or do the opposite, unless a later generation has been applied."""
        await self._for_each(lambda session: session.fetch(f"SELECT {NAME}.settle({generation:d}, {is_active})"))

    async def read_settlement(self) -> tuple[int, bool]:
        """Return the newest generation that a fence has reached, and whether this cluster is active in it."""
        values = await self._for_each(lambda session: session.fetch_value(f"SELECT {FENCE_VALUE}"))
        newest = max(values.values(), default=0)
        return newest // 2, newest % 2 == 0

    async def settle_publishers(self, generation: int, is_active: bool) -> None:
        """Do the same in the other cluster, whose proxies admit replication connections even while it is fenced."""
        await self._run_on_publishers(f"SELECT {NAME}.settle({generation:d}, {is_active})")

    async def check_publishers(self) -> None:
        """Connect to the other cluster as the subscriptions would, even if they are disabled."""
        await self._run_on_publishers("SELECT 1")

    async def _run_on_publishers(self, statement: str) -> None:
        for database, session in self._sessions.items():
            if (conninfo := await session.fetch_value(f"SELECT subconninfo FROM {SUBSCRIPTION}")) is None:
                raise PostgresError(f"database {database} has no subscription {NAME}")
            try:
                async with await connect(conninfo, {"synchronous_commit": "on"}, replication="database") as remote:
                    if not await (await remote.execute(objects.IS_INSTALLED.encode())).fetchall():
                        raise PostgresError(f"in database {database} of the other cluster, {_NOT_INSTALLED}")
                    await remote.execute(statement.encode())
            except psycopg.Error as error:
                raise PostgresError(f"database {database} of the other cluster: {format_error(error)}") from error

    async def advance_idle_slots(self) -> None:
        """Release the WAL of a cluster that only applies the other's changes, which must not be sent back."""
        for session in self._sessions.values():
            # Read first: a cluster that is a subscriber afterwards has no unreplicated write before this position.
            lsn = await session.fetch_value("SELECT pg_current_wal_flush_lsn()::text")
            if await session.fetch_value(f"{LOCK_FENCE}; SELECT {FENCE_VALUE}") % 4 != 1:
                continue
            await session.fetch(
                f"SELECT pg_replication_slot_advance(slot_name, '{lsn}') FROM pg_replication_slots WHERE NOT active "
                f"AND slot_name = '{session.slot}' AND confirmed_flush_lsn < '{lsn}'"
            )

    async def write_markers(self) -> dict[str, int]:
        """Commit a change in every database, for `wait_for_markers` on the subscriber."""
        return await self._for_each(lambda session: session.fetch_value(_WRITE_MARKER))

    async def wait_for_markers(self, markers: dict[str, int], timeout_ms: float) -> list[str]:
        """Return the databases that have not applied their marker, and so all earlier commits, within the timeout."""
        query = f"{_READ_MARKER} WHERE number >= %s"
        arrived = await self._for_each(lambda session: session.wait_for(query, timeout_ms, markers[session.database]))
        return [database for database, has_arrived in arrived.items() if not has_arrived]

    async def close_fence(self, generation: int, timeout_ms: int) -> dict[str, int]:
        """Wait for the writing transactions, refuse all later ones, and return the markers that follow the last."""

        async def close(session: Session) -> int:
            state = 2 * generation + 1
            try:
                async with session.transaction(f"SET LOCAL lock_timeout = {timeout_ms:d}; {LOCK_FENCE}"):
                    await _require(session, f"{FENCE_VALUE} <= {state}")
                    query = f"{_LOCK_WRITERS}; SELECT {NAME}.write_fence({state}); {_WRITE_MARKER}"
                    return int(await session.fetch_value(query))
            except PostgresError as error:
                if isinstance(error.__cause__, psycopg.errors.LockNotAvailable):
                    raise await session.describe_blockers(f"{NAME}.marker") from error
                raise

        return await self._for_each(close)

    async def list_backends(self) -> list[ClientBackend]:
        return await list_client_backends(self._shared.fetch)

    async def terminate_work(self, backend: ClientBackend) -> None:
        await terminate_work(self._shared.fetch, backend)

    async def wait_for_writers(self, timeout_ms: int) -> None:
        """Wait for the open transactions that the fence does not stop, such as those of roles and large objects."""
        session = self._shared
        xids = [xid for (xid,) in await session.fetch(f"SELECT transactionid::text FROM {_WRITERS}")]
        still_open = f"{_WRITERS} AND transactionid::text = ANY (%s)"
        if xids and not await session.wait_for(
            f"SELECT 1 WHERE NOT EXISTS (SELECT FROM {still_open})", timeout_ms, xids
        ):
            pids = await session.fetch_value(f"SELECT string_agg(DISTINCT pid::text, ', ') FROM {still_open}", xids)
            writer = f"process {pids}" if pids else "a prepared or a past transaction"
            raise PostgresError(f"writes are in progress by {writer}. End long transactions and try again")

    async def read_sequences(self) -> SequenceStates:
        async def read(session: _FencedSession) -> dict[str, tuple[int, bool]]:
            await session.require_installed()  # only its event triggers keep a view from taking a sequence's name
            return await read_sequences(session, await self._list_sequences(session))

        return await self._for_each(read)

    async def _list_sequences(self, session: Session) -> list[str]:
        if session.database not in self._sequences:
            self._sequences[session.database] = [name for name, *_ in await session.fetch(objects.SEQUENCES)]
        return self._sequences[session.database]

    async def write_sequences(self, generation: int, states: SequenceStates) -> Lsn:
        """Set the sequences of a fenced subscriber, unless ``generation`` is over.

        Returns a position after all changes that it has applied. These survive a failover, as does the position.
        """
        current = await self.read_sequences()

        async def write(session: Session) -> None:
            own = current[session.database]
            changed = [(s, *state) for s, state in states[session.database].items() if own.get(s, state) != state]
            for batch in split_sequences(changed):
                async with session.transaction(LOCK_FENCE):
                    await _require(session, f"{FENCE_VALUE} % 4 = 1 AND {FENCE_VALUE} < {2 * generation}")
                    await set_sequences(session, batch)

        await self._for_each(write)
        lsn = await self._shared.fetch_value(f"{EMPTY_COMMIT}; SELECT pg_current_wal_flush_lsn()::text")
        return Lsn.parse(lsn)

    async def skip_to(self, generation: int, position: Lsn) -> None:
        """Make the disabled subscriptions resume at ``position``, provided that ``generation`` closed the fence.

        Advancing the slots would not do: their copies on the other cluster's standbys lag behind.
        """

        async def skip(session: Session) -> None:
            async with session.transaction(LOCK_FENCE):
                await _require(session, f"{FENCE_VALUE} = {2 * generation + 1}")
                await session.fetch(f"{_build_origin_advance(position)}; {EMPTY_COMMIT}")

        await self._for_each(skip)

    async def read_definitions(self, is_shared_only: bool) -> dict[str, str]:
        """Return a hash of each object that replication does not cover, by description."""
        rows = await self._shared.fetch(objects.SHARED_DEFINITIONS)
        if await self._shared.fetch_value("SELECT to_regclass('pg_catalog.pg_parameter_acl')"):
            rows += await self._shared.fetch(objects.PARAMETER_PRIVILEGES)
        for database, session in () if is_shared_only else self._sessions.items():
            rows += ((f"{name} in database {database}", v) for name, v in await session.fetch(objects.DEFINITIONS))
        return {name: _hash(value) for name, value in rows}

    async def record_shared_definitions(self) -> None:
        """Store the hashes of the roles, databases and tablespaces with which the clients leave this cluster."""
        hashes = await self.read_definitions(is_shared_only=True)
        await self._shared.fetch(f"UPDATE {NAME}.definitions SET hashes = %s::jsonb", json.dumps(hashes))

    async def read_changed_definitions(self) -> dict[str, str | None]:
        """Return the hash of each object that has changed since `record_shared_definitions`, or None if dropped."""
        recorded = await self._shared.fetch_value(f"SELECT (SELECT hashes FROM {NAME}.definitions)")
        if recorded is None:  # the clients have never left this cluster
            return {}
        present = await self.read_definitions(is_shared_only=True)
        return {name: present.get(name) for name, _ in present.items() ^ recorded.items()}

    async def read_large_object_versions(self) -> dict[str, str]:
        """Return a value for each database that changes when a large object is written in this cluster."""
        return await self._for_each(lambda session: session.fetch_value(objects.LARGE_OBJECT_VERSIONS))

    async def record_large_object_versions(self, versions: dict[str, str]) -> None:
        """Store the result of `read_large_object_versions` with which the clients leave this cluster."""
        comment = f"COMMENT ON TABLE {NAME}.marker IS "
        await self._for_each(lambda session: session.fetch(comment + quote_literal(versions[session.database])))

    async def list_changed_large_objects(self) -> list[str]:
        """Return the databases in which a large object was written after `record_large_object_versions`."""
        query = f"SELECT obj_description(to_regclass('{NAME}.marker'), 'pg_class') <> ({objects.LARGE_OBJECT_VERSIONS})"
        changed = await self._for_each(lambda session: session.fetch_value(query))
        return [database for database, is_changed in changed.items() if is_changed]

    async def list_unprepared_tables(self) -> list[str]:
        found = await self._for_each(lambda session: session.fetch(objects.UNPREPARED_TABLES))
        return [f"{row[0]} in database {database}" for database, rows in found.items() for row in rows]

    async def list_unreplicated_databases(self) -> list[str]:
        """Return the databases outside the replication, except templates that still have their recorded version."""
        recorded = await self._shared.fetch_value(f"SELECT templates FROM {NAME}.definitions") or {}
        changed = []
        for name, is_template in await self._list_other_databases():
            is_recorded = is_template and name in recorded
            if not is_recorded or recorded[name] != await self._read_template_version(name):
                changed.append(name)
        return changed

    async def _list_other_databases(self) -> Rows:
        return await self._shared.fetch(_OTHER_DATABASES, list(self._sessions))

    async def _list_templates(self) -> list[str]:
        return [name for name, is_template in await self._list_other_databases() if is_template]

    async def _read_template_version(self, database: str) -> str:
        """Return a hash of all catalogs and relations. It is comparable only within one cluster."""
        async with self._open_template(database) as session:
            catalogs = await session.fetch(objects.CATALOGS)
            queries = (objects.build_catalog_version(catalog) for (catalog,) in catalogs)
            rows = await session.fetch(" UNION ALL ".join(queries))
            set_timeout = f"SET LOCAL lock_timeout = {_TIMEOUTS.lock_wait_ms}"
            rows += await session.fetch(f"{set_timeout}; {objects.EXPOSED_SEQUENCE_VALUES}")
            relations = await session.fetch(f"{BEGIN_SNAPSHOT}; {objects.STORED_RELATIONS}")
            rows += (await read_as_owners(session, relations, _read_version, _TIMEOUTS.lock_wait_ms)).items()
        return _hash(" ".join(sorted(map(repr, rows))))

    @asynccontextmanager
    async def _open_template(self, database: str) -> AsyncIterator[Session]:
        """Yield a session that is not kept, because it blocks CREATE DATABASE."""
        session = Session(self._dsn, database)
        try:
            yield session
        finally:
            await session.aclose()

    async def stop_at_next_marker(self, database: str) -> None:
        """Make the subscription wait before its next marker, until `take_subscriber_snapshot`."""
        await self._sessions[database].fetch(f"BEGIN; LOCK {NAME}.marker IN SHARE MODE")

    async def take_publisher_snapshot(self, database: str) -> int:
        """Take a snapshot that has exactly the commits before a new marker, and return that marker."""
        session = self._sessions[database]

        async def attempt(set_timeout: str) -> int:
            async with session.transaction(f"{set_timeout}; {_LOCK_WRITERS}"):
                await self._take_snapshot(database)
                return int(await session.fetch_value(_WRITE_MARKER))

        await self._snapshots[database].connect()
        return await session.retry_locks(f"{NAME}.marker", attempt)

    async def take_subscriber_snapshot(self, database: str, marker: int, timeout_ms: int) -> bool:
        """Take a snapshot once the subscription waits at ``marker``, and let it continue. Return False on timeout."""
        session = self._sessions[database]
        is_waiting = await session.wait_for(
            f"SELECT 1 FROM pg_locks JOIN pg_database d ON d.oid = database WHERE datname = current_database() "
            f"AND relation = '{NAME}.marker'::regclass AND mode = 'RowExclusiveLock' AND NOT granted",
            timeout_ms,
        )
        applied = await self._take_snapshot(database)
        await session.fetch("ROLLBACK")
        return is_waiting and applied == marker - 1

    async def _take_snapshot(self, database: str) -> int:
        return int(await self._snapshots[database].fetch_value(f"{BEGIN_SNAPSHOT}; {_READ_MARKER}"))

    async def scan_tables(self, database: str, only: list[str] | None, scan: Scan) -> dict[str, TableDigest]:
        """Hash the rows of the tables in the snapshot."""
        snapshot = self._snapshots[database]
        tables = [row for row in await snapshot.fetch(objects.TABLES) if only is None or row[1] in only]
        return await scan_as_owners(snapshot, tables, scan)

    async def release_snapshot(self, database: str) -> None:
        await self._snapshots[database].aclose()

    async def remove(self, keeps_fence: bool) -> None:
        """Drop the subscriptions, slots, publications and role. Unless ``keeps_fence``, undo all of `prepare`.

        Covers every database, because one may have been renamed or copied. Does not contact the other cluster.
        """
        for (database,) in await self._shared.fetch(_ALL_DATABASES):
            self._sessions.setdefault(database, _FencedSession(self._dsn, database))
        has_role = await self._shared.fetch_value("SELECT to_regrole(%s)", NAME)
        for session in self._sessions.values():
            await drop_subscription(session)
            await drop_slots(session)
            await session.fetch(f"DROP PUBLICATION IF EXISTS {NAME}")
            if has_role:
                await session.fetch(f"DROP OWNED BY {NAME}")
        await self._shared.fetch(f"DROP ROLE IF EXISTS {NAME}")
        if not keeps_fence:
            await self._for_each(_remove_objects)


async def _wait_for_prepared_transactions(session: Session) -> Rows:
    """Return the problem and the fix for each one that stays open. Nothing shows when it began, or what it changed."""
    xids = await session.fetch_column(objects.PREPARED_TRANSACTIONS)
    still_open = f"{objects.PREPARED_TRANSACTIONS} AND transaction::text = ANY (%s::text[])"
    await session.wait_for(f"SELECT 1 WHERE NOT EXISTS ({still_open})", _TIMEOUTS.retry_interval_ms, xids)
    return [
        (f"prepared transaction {quote_literal(name)} may contain schema changes", "commit it or roll it back")
        for _, name in await session.fetch(still_open, xids)
    ]


async def _prepare_database(session: Session) -> None:
    if not await session.fetch(objects.IS_INSTALLED):
        await session.fetch(objects.INSTALL)
    if now := await session.fetch_value(f"SELECT now()::text WHERE {objects.INSTALLED_AT} IS NULL"):
        await session.fetch(f"COMMENT ON SCHEMA {NAME} IS {quote_literal(now)}")
    if problem := await session.fetch_value(UNTRUSTED_CODE):  # until now, the schema could change
        raise PostgresError(f"in database {session.database}, {problem}: run `holdfast upgrade major abort`")
    for table, has_rows, lacks_identity in await session.fetch(objects.UNPREPARED_TABLES):
        if lacks_identity:  # it is newer than the last check, and UPDATE would fail once it is published
            raise PostgresError(
                f"table {table} in database {session.database} has no replica identity: "
                "run `holdfast upgrade major abort`, add a primary key, and start again"
            )
        publish = f"ALTER PUBLICATION {NAME} ADD TABLE ONLY {table}" if has_rows else ""
        await session.alter(
            table,
            f"CREATE TRIGGER {NAME} BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON {table} EXECUTE FUNCTION "
            f"{NAME}.check_fence(); ALTER TABLE ONLY {table} ENABLE ALWAYS TRIGGER {NAME}; {publish}",
        )


async def _remove_objects(session: Session) -> None:
    if not await session.fetch(objects.IS_INSTALLED):
        return
    for (table,) in await session.fetch("SELECT tgrelid::regclass::text FROM pg_trigger WHERE tgname = %s", NAME):
        await session.alter(table, f"DROP TRIGGER {NAME} ON {table}")
    for (grant,) in await session.fetch(f"SELECT statement FROM {NAME}.undo"):
        body = f"BEGIN {grant}; EXCEPTION WHEN undefined_object THEN NULL; END"  # the role may have been dropped
        await session.fetch(f"DO {quote_literal(body)}")
    await session.alter(f"{NAME}.marker", f"DROP SCHEMA {NAME} CASCADE")


async def _require(session: Session, condition: str) -> None:
    if not await session.fetch_value(f"SELECT {condition}"):
        raise PostgresError(f"database {session.database}: the switch took too long, and an agent has ended it")


def _build_origin_advance(position: Lsn) -> str:
    return f"SELECT pg_replication_origin_advance('pg_' || oid, '{position}') FROM {SUBSCRIPTION}"


def _hash(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:16]
