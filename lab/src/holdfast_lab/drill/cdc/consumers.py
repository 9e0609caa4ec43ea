"""The drill's consumers: ``pg_recvlogical`` with its default intervals, and a PostgreSQL subscriber."""

import asyncio
import contextlib
import re
import shutil
import signal
import subprocess
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, Final

from psycopg import sql
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from holdfast.postgres.environment import build_environment
from holdfast.postgres.installation import find_installation
from holdfast.postgres.programs import build_user_arguments, run_program
from holdfast.system.account import OsUser
from holdfast.system.files import make_directory, write_durably
from holdfast_lab.drill.adoption.hosts import wait_for
from holdfast_lab.drill.cdc.checks import Change
from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.hosts.probes import fetch

RECEIVER_SLOT: Final = "receiver"
SUBSCRIBER_SLOT: Final = "subscriber"
_INSERT: Final = re.compile(r"^table public\.changes: INSERT: writer\[integer\]:(\d+) number\[integer\]:(\d+)$", re.M)


class Consumers:
    """All consumers. They reconnect by themselves, and the drill never tells them about a failover."""

    def __init__(self, dsn: str, bin_dir: Path, user: OsUser | None, directory: Path) -> None:
        self.slots = (RECEIVER_SLOT, SUBSCRIBER_SLOT)
        self._source_dsn = dsn
        self._user = user
        self._installation = find_installation(bin_dir, directory / "postgresql")
        self._home = directory / "consumers"
        self._subscriber_dsn = make_conninfo(host=str(self._home), port=5432, user="postgres", dbname="postgres")
        self.subscriber: asyncio.subprocess.Process | None = None
        self.receiver: asyncio.subprocess.Process | None = None

    async def _spawn(self, program: str, *arguments: str, **environment: str) -> asyncio.subprocess.Process:
        with (self._home / f"{program}.log").open("ab") as log:
            return await asyncio.create_subprocess_exec(
                self._installation.get_program_path(program),
                *arguments,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self._home,
                env=build_environment(**environment),
                **build_user_arguments(self._user),
            )

    async def start(self) -> None:
        """Start the consumers, which create their slots through the proxy."""
        make_directory(self._home, self._user)
        if ca_file := conninfo_to_dict(self._source_dsn).get("sslrootcert"):  # their user may be unable to read it
            write_durably(self._home / "ca.crt", await asyncio.to_thread(Path(str(ca_file)).read_text), self._user)
            self._source_dsn = make_conninfo(self._source_dsn, sslrootcert=str(self._home / "ca.crt"))
        initdb = ["initdb", "--no-sync", "--auth=trust", "--username=postgres", "--encoding=UTF8", "data"]
        result = await run_program(self._installation, initdb, self._user, working_dir=self._home)
        if result.status != 0:
            raise FaultInjectionError(f"could not create the subscriber: {result.last_error}")
        options = ("--listen_addresses=", "--fsync=off", "--wal_retrieve_retry_interval=500ms")
        self.subscriber = await self._spawn("postgres", "-D", "data", "-k", str(self._home), *options)
        await wait_for(lambda: fetch(self._subscriber_dsn, "SELECT 1"), "the subscriber to start")
        # Without a key, a repeated change shows as a second row.
        await fetch(self._subscriber_dsn, "CREATE TABLE changes (writer int, number int, arrival bigserial)")
        subscribe = sql.SQL("CREATE SUBSCRIPTION {} CONNECTION {} PUBLICATION changes")
        await fetch(self._subscriber_dsn, subscribe.format(sql.Identifier(SUBSCRIBER_SLOT), self._source_dsn))
        synchronized = "SELECT 1 FROM pg_subscription_rel WHERE srsubstate IN ('s', 'r')"
        await wait_for(lambda: fetch(self._subscriber_dsn, synchronized), "the initial copy of the table")

        target: dict[str, Any] = conninfo_to_dict(self._source_dsn)
        password = target.pop("password")
        common = (f"--dbname={make_conninfo(**target)}", f"--slot={RECEIVER_SLOT}")
        if await (await self._spawn("pg_recvlogical", *common, "--create-slot", PGPASSWORD=password)).wait() != 0:
            raise FaultInjectionError(f"pg_recvlogical could not create its slot: {self.read_logs()}")
        self.receiver = await self._spawn("pg_recvlogical", *common, "--start", "--file=stream", PGPASSWORD=password)

    async def read_changes(self) -> dict[str, list[Change]]:
        """Return the changes that each consumer has received, in order, by the name of its slot."""
        path = self._home / "stream"
        text = await asyncio.to_thread(lambda: path.read_text() if path.exists() else "")
        return {
            RECEIVER_SLOT: [(int(w), int(n)) for w, n in _INSERT.findall(text[: text.rfind("\n") + 1])],
            SUBSCRIBER_SLOT: await fetch(self._subscriber_dsn, "SELECT writer, number FROM changes ORDER BY arrival"),
        }

    def count_commit_tokens(self) -> int:
        """Return the number of Holdfast's messages that ``pg_recvlogical``, which has no filter, has received."""
        return (self._home / "stream").read_text().count("prefix: holdfast,")

    def read_logs(self) -> str:
        """Return the last messages of ``pg_recvlogical`` and the subscriber."""
        return " | ".join(line for log in self._home.glob("*.log") for line in log.read_text().splitlines()[-3:])

    async def stop(self) -> None:
        # SIGQUIT is an immediate shutdown, which unlike SIGKILL frees the shared memory.
        for process, signum in ((self.receiver, signal.SIGKILL), (self.subscriber, signal.SIGQUIT)):
            if process is not None:
                with contextlib.suppress(ProcessLookupError):
                    process.send_signal(signum)
                await process.wait()


@contextlib.asynccontextmanager
async def open_consumers(dsn: str, bin_dir: Path, user: OsUser | None) -> AsyncIterator[Consumers]:
    """Yield running consumers of the table ``changes``. Stop them and remove their files afterwards."""
    directory = Path(tempfile.mkdtemp(prefix="holdfast-cdc-"))
    try:
        await asyncio.to_thread(directory.chmod, 0o755)  # they may run as another user
        consumers = Consumers(dsn, bin_dir, user, directory)
        try:
            await consumers.start()
            yield consumers
        finally:
            await consumers.stop()
    finally:
        shutil.rmtree(directory, ignore_errors=True)
