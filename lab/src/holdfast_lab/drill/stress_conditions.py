"""Optional stress conditions for a drill: a large data set, conflicting standby queries, a running checkpoint."""

import asyncio
from collections.abc import Callable

import psycopg
from psycopg import sql

from holdfast.core.model.errors import HoldfastError
from holdfast_lab.drill.load.client import Connection, connect
from holdfast_lab.timeouts import DrillTimeouts

BALLAST_CHUNK_ROWS = 20_000
"""Rows per transaction, about 20 MB: small enough for the standbys to keep up."""

BALLAST_FACTOR = 1.5
"""Size of the large data set as a multiple of shared_buffers."""

BALLAST_ROWS_SMALL = 2_000
"""Size of the small data set: enough to cause a recovery conflict or give a checkpoint work."""

CHECKPOINT_HEAD_START_S = 0.02
"""Time for CHECKPOINT to start writing before the fault."""


class Stressor:
    """Owner of the ballast table and of the sessions that cause the stress conditions. Always call `close`."""

    def __init__(self, schema: str, timeouts: DrillTimeouts) -> None:
        self._table = sql.Identifier(schema, "ballast")
        self._timeouts = timeouts
        self._readers: list[tuple[Connection, asyncio.Task[None]]] = []
        self._checkpoint: asyncio.Task[bool] | None = None

    async def load_ballast(self, write_dsn: str, *, large: bool, progress: Callable[[str], None]) -> None:
        """Fill the ballast table; with `large`, beyond shared_buffers. Raises `HoldfastError`."""
        try:
            async with await connect(write_dsn, "holdfast_drill_ballast", self._timeouts) as connection:
                # A soak test repeats drills in the same schema.
                await connection.execute(sql.SQL("DROP TABLE IF EXISTS {}").format(self._table))
                create = sql.SQL("CREATE TABLE {} (id bigint GENERATED ALWAYS AS IDENTITY, n int, filling text)")
                await connection.execute(create.format(self._table))
                if not large:
                    await self._insert_rows(connection, BALLAST_ROWS_SMALL)
                    return
                target_bytes = BALLAST_FACTOR * await self._query_int(
                    connection, sql.SQL("SELECT pg_size_bytes(current_setting('shared_buffers'))")
                )
                size = sql.SQL("SELECT pg_table_size({}::text::regclass)").format(
                    sql.Literal(self._table.as_string(connection))
                )
                while (size_bytes := await self._query_int(connection, size)) < target_bytes:
                    progress(f"loading data: {size_bytes >> 20} of {int(target_bytes) >> 20} MiB")
                    await self._insert_rows(connection, BALLAST_CHUNK_ROWS)
        except psycopg.Error as error:
            raise HoldfastError(
                f"the drill could not load its data: {str(error).strip()}. Check the free disk space of every node"
            ) from error

    async def _insert_rows(self, connection: Connection, rows: int) -> None:
        # Incompressible values below the TOAST threshold.
        await connection.execute(
            sql.SQL(
                "INSERT INTO {} (n, filling) SELECT i, (SELECT string_agg(md5(random()::text || i || j), '') "
                "FROM generate_series(1, 30) AS j) FROM generate_series(1, %s) AS i"
            ).format(self._table),
            (rows,),
        )

    @staticmethod
    async def _query_int(connection: Connection, query: sql.SQL | sql.Composed) -> int:
        row = await (await connection.execute(query)).fetchone()
        if row is None or not isinstance(row[0], int):
            raise HoldfastError(f"the server returned {row!r} where a number of bytes was expected")
        return row[0]

    async def start_long_readers(self, standby_dsns: dict[str, str]) -> None:
        """Start a transaction on each standby that holds its snapshot and keeps reading. Raises `HoldfastError`."""
        for node, dsn in standby_dsns.items():
            try:
                connection = await connect(dsn, "holdfast_drill_long_reader", self._timeouts)
                await connection.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
                await connection.execute(sql.SQL("SELECT count(*) FROM {}").format(self._table))
            except psycopg.Error as error:
                raise HoldfastError(f"the long reader on {node} could not start: {str(error).strip()}") from error
            self._readers.append((connection, asyncio.create_task(self._keep_reading(connection))))

    async def _keep_reading(self, connection: Connection) -> None:
        query = sql.SQL("SELECT sum(length(filling)), pg_sleep(0.2) FROM {}").format(self._table)
        try:
            while True:
                await connection.execute(query)
        except psycopg.Error:
            return  # canceled by a recovery conflict or by promotion

    async def cause_recovery_conflict(self, write_dsn: str) -> None:
        """Remove row versions that the long readers can still see, so that replay must wait for them."""
        async with await connect(write_dsn, "holdfast_drill_ballast", self._timeouts) as connection:
            await connection.execute(sql.SQL("UPDATE {} SET n = n + 1 WHERE id % 7 = 0").format(self._table))
            await connection.execute(sql.SQL("VACUUM {}").format(self._table))

    async def start_checkpoint(self, primary_dsn: str, write_dsn: str) -> None:
        """Dirty many pages and start a CHECKPOINT, returning while it runs."""
        async with await connect(write_dsn, "holdfast_drill_ballast", self._timeouts) as connection:
            await connection.execute(sql.SQL("UPDATE {} SET n = n + 1").format(self._table))
        connection = await connect(primary_dsn, "holdfast_drill_checkpoint", self._timeouts)

        async def checkpoint() -> bool:
            try:
                while True:  # the writers keep dirtying pages
                    await connection.execute("CHECKPOINT")
            except psycopg.OperationalError:
                return True
            finally:
                await connection.close()

        self._checkpoint = asyncio.create_task(checkpoint())
        await asyncio.wait([self._checkpoint], timeout=CHECKPOINT_HEAD_START_S)
        if self._checkpoint.done():
            self._checkpoint.result()  # raises, for example, a permission error

    async def was_checkpoint_interrupted(self) -> bool:
        return self._checkpoint is not None and await self._checkpoint

    async def close(self) -> None:
        pending: list[asyncio.Task[object]] = [task for _, task in self._readers]
        if self._checkpoint is not None:
            pending.append(self._checkpoint)
        for task in pending:
            task.cancel()
        if pending:
            await asyncio.wait(pending)
        for connection, _ in self._readers:
            await connection.close()
        self._readers = []
        self._checkpoint = None
