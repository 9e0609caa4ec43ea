"""``shop-retention``: partitions expire during writes, a long transaction, late writes and kills."""

import asyncio
import contextlib
import csv
import gzip
import itertools
import uuid
from datetime import UTC, datetime, timedelta
from typing import Final

import psycopg

from shop.retention import DAYS_AHEAD, DAYS_KEPT
from shop_drills.database_faults import wait_for_rows
from shop_drills.deployment import wait_for
from shop_drills.load import Reply
from shop_drills.trial import ShopDrill, Trial

_RATE: Final = 50
_ROWS: Final = 500
_TRANSACTION_S: Final = 4
_JOB: Final = "retention"
_WAITING: Final = "SELECT pid FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND application_name = '{}'"


class _Partitions:
    """The expired partitions of a trial, and the ID of every row that was committed."""

    def __init__(self, trial: Trial, session: psycopg.AsyncConnection) -> None:
        self._trial = trial
        self._shop = trial.shop
        self._session = session
        self.day = datetime.now(UTC).replace(hour=0, minute=0, second=0, microsecond=0) - timedelta(DAYS_KEPT + 1)
        self.written: set[str] = set()

    @property
    def table(self) -> str:
        return f"activity_{self.day:%Y%m%d}"

    async def add(self) -> None:
        self.day -= timedelta(1)
        await self._session.execute(f"""
            DROP TABLE IF EXISTS {self.table};
            CREATE TABLE {self.table} (LIKE activity INCLUDING ALL);
            ALTER TABLE activity ATTACH PARTITION {self.table}
                FOR VALUES FROM ('{self.day}') TO ('{self.day + timedelta(1)}')
        """)
        await self.insert("activity", _ROWS)

    async def insert(self, table: str, rows: int = 1) -> None:
        values = "SELECT gen_random_uuid(), %s, 'drill', 'view' FROM generate_series(1, %s)"
        cursor = await self._session.execute(f"INSERT INTO {table} {values} RETURNING id::text", (self.day, rows))
        self.written.update(id for (id,) in await cursor.fetchall())

    async def post(self, at: datetime) -> Reply:
        event = {"id": str(uuid.uuid4()), "occurred_at": at.isoformat(), "action": "view"}
        if (reply := await self._trial.request("POST", "/activity", json=event, timeout_s=30)).ok:
            self.written.add(event["id"])
        return reply

    async def finish(self, *command: str) -> None:
        """Start the job unless it is running, and wait for it to exit."""

        async def has_exited() -> bool:
            return not self._shop.is_running(_JOB)

        await self._shop.start(_JOB, command=["-m", *(command or ["shop.retention"])])
        await wait_for(has_exited, "the retention job to exit")

    async def expire_during_transaction(self, *, kill: bool) -> int:
        """Commit a late write while the job waits for it, and return the number of web sessions that were blocked."""
        shop = self._shop
        primary = await shop.primary()
        await self.add()
        async with self._session.transaction():
            await self.insert("activity")
            await shop.start(_JOB, command=["-m", "shop.retention"])
            [(pid,)] = await wait_for_rows(shop, primary, "the job to wait", _WAITING.format(_JOB))
            if kill:
                await shop.kill(_JOB)
                await shop.query("SELECT pg_terminate_backend(%s, 30000)", (pid,), node=primary)
                pending = await shop.query("SELECT 1 FROM pg_inherits WHERE inhdetachpending")
                self._trial.confirm(pending or not self._trial.protected, "the DETACH was interrupted")
            else:
                await asyncio.sleep(_TRANSACTION_S)
            blocked = await shop.query(_WAITING.format("app1") + " AND wait_event = 'relation'", node=primary)
        await self.finish()
        return len(blocked)

    async def kill_at_each_line(self) -> int:
        """Kill a run, write to its partition, and run it again, for each line. Return the number of kills."""
        for line in itertools.count(1):
            await self.add()
            await self.finish("shop_drills.killed_retention", str(line))
            await self.post(self.day)
            with contextlib.suppress(psycopg.errors.UndefinedTable):
                await self.insert(self.table)
            await self.finish()
            if self._shop.log_file(_JOB).read_text().count("killed before line") < line:
                break
        return line - 1


async def _run(trial: Trial) -> None:
    shop = trial.shop
    (archive := shop.directory / "archive").mkdir()
    last_day = datetime.now(UTC) + timedelta(DAYS_AHEAD)
    await shop.query(f"DROP TABLE IF EXISTS activity_{last_day:%Y%m%d}")
    dsn = await shop.cluster.reader_dsn(await shop.primary())
    async with await psycopg.AsyncConnection.connect(dsn, autocommit=True) as session:
        partitions = _Partitions(trial, session)
        done = asyncio.Event()
        load = trial.load(lambda _: partitions.post(datetime.now(UTC)), trial.scale(_RATE), 300, until=done)
        blocked = sum([await partitions.expire_during_transaction(kill=kill) for kill in (False, True)])
        kills = await partitions.kill_at_each_line()
        done.set()
    replies = await load
    trial.confirm(kills, "the job was killed")
    trial.require(f"failed writes for {DAYS_AHEAD} days ahead", not (await partitions.post(last_day)).ok)
    trial.require("writes for a dropped day without status 422", (await partitions.post(partitions.day)).status != 422)
    archived: set[str] = set()
    for path in archive.glob("*.tsv.gz"):
        with gzip.open(path, "rt", newline="") as file:
            archived.update(row["id"] for row in csv.DictReader(file, delimiter="\t", quoting=csv.QUOTE_NONE))
    kept = {id for (id,) in await shop.query("SELECT id::text FROM activity")}
    oldest = f"activity_{last_day - timedelta(DAYS_AHEAD + DAYS_KEPT):%Y%m%d}"
    expired = await shop.query("SELECT 1 FROM pg_tables WHERE tablename ~ '^activity_' AND tablename < %s", (oldest,))
    trial.require("rows in neither the table nor the archive", len(partitions.written - kept - archived))
    trial.require("expired tables and incomplete files left", len(expired) + len(list(archive.glob("*.partial"))))
    trial.require("writers that waited for a table lock", blocked)
    trial.require_answers("failed writes", replies.where(lambda reply: not reply.ok))
    trial.target("p99 latency of writes", replies.latency_ms(), "ms", at_most=500)
    trial.note("rows archived", len(archived))
    trial.note("kills of the job", kills + 1)


DRILLS = (
    ShopDrill(
        name="shop-retention",
        scenario="G20",
        title="Expired partitions are archived and dropped without blocking writers",
        fault="a late write in a transaction of 4 s; SIGKILL of the job while it waits, and before each of its lines",
        proves="Every committed row is in the table or in the archive, and no writer waits for the job.",
        switches=("safe_retention",),
        components=("app1",),
        run=_run,
    ),
)
