"""Real PostgreSQL servers without agents, for proxy tests."""

import os
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import psycopg

from holdfast.postgres.shared_memory import find_mapped_shared_memory, remove_shared_memory
from holdfast_lab.sandbox.prerequisites import find_server_user
from holdfast_lab.sandbox.processes import ProcessHandle, find_descendants
from tests.support.ports import free_port

USER = "app"
PASSWORD = "app password"


class Server:
    """A PostgreSQL instance with its own data directory."""

    def __init__(self, home: Path, name: str, bin_dir: Path) -> None:
        self.name = name
        self.home = home
        self.data = home / name
        self.bin_dir = bin_dir
        self.port = free_port()
        self.process: subprocess.Popen[bytes] | None = None

    def run(self, program: str, *arguments: str) -> None:
        command = [str(self.bin_dir / program), *arguments]
        done = subprocess.run(command, user=find_server_user(), capture_output=True, cwd=self.home, check=False)
        assert done.returncode == 0, f"{program}: {done.stderr.decode()}"

    def init(self) -> None:
        self.run(
            "initdb",
            "-D",
            str(self.data),
            "-A",
            "trust",
            "-U",
            "postgres",
            "-N",
            "--no-locale",
            "-E",
            "UTF8",
            "--wal-segsize=1",
        )
        (self.data / "pg_hba.conf").write_text(
            "local all all trust\n"
            "host replication all 127.0.0.1/32 trust\n"
            "host all trusted 127.0.0.1/32 trust\n"
            "host all all 127.0.0.1/32 scram-sha-256\n"
        )
        with (self.data / "postgresql.conf").open("a") as settings:
            settings.write(
                "listen_addresses = '127.0.0.1'\nmax_connections = 200\nshared_buffers = '32MB'\nfsync = off\n"
                "wal_keep_size = '32MB'\nmin_wal_size = '2MB'\n"
                "hot_standby = on\nlogging_collector = off\nwal_retrieve_retry_interval = 50\n"
            )

    def copy(self, source: Server) -> None:
        """Copy the data directory of a stopped server."""
        subprocess.run(["cp", "-a", "--reflink=auto", str(source.data), str(self.data)], check=True)

    def follow(self, primary: Server) -> None:
        (self.data / "standby.signal").touch()
        shutil.chown(self.data / "standby.signal", self.data.owner())
        with (self.data / "postgresql.auto.conf").open("a") as settings:
            settings.write(
                f"primary_conninfo = 'host=127.0.0.1 port={primary.port} user=postgres application_name={self.name}'\n"
            )

    def start(self) -> None:
        command = [str(self.bin_dir / "postgres"), "-D", str(self.data), "-p", str(self.port)]
        command += ["-k", str(self.home)]
        log = (self.home / f"{self.name}.log").open("ab")
        self.process = subprocess.Popen(
            command, user=find_server_user(), stdout=log, stderr=log, cwd=self.home, start_new_session=True
        )
        log.close()
        self._wait_until_ready()

    def _wait_until_ready(self) -> None:
        deadline = time.monotonic() + 60
        while True:
            try:
                self.query("select 1")
                return
            except psycopg.OperationalError:
                assert time.monotonic() < deadline, (self.home / f"{self.name}.log").read_text()[-2000:]
                assert self.process is not None
                assert self.process.poll() is None, (self.home / f"{self.name}.log").read_text()[-2000:]
                time.sleep(0.02)

    def session(self, database: str) -> psycopg.Connection[tuple[Any, ...]]:
        """Connect as superuser through the Unix socket."""
        return psycopg.connect(host=str(self.home), port=self.port, user="postgres", dbname=database, autocommit=True)

    def query(self, sql: str, database: str = "postgres") -> list[tuple[Any, ...]]:
        """Run SQL as superuser in a new session."""
        with self.session(database) as connection:
            cursor = connection.execute(sql.encode())
            return cursor.fetchall() if cursor.description else []

    def promote(self) -> None:
        self.query("select pg_promote()")

    def wait_for(self, sql: str) -> None:
        """Wait until the query returns true."""
        deadline = time.monotonic() + 60
        while not self.query(sql)[0][0]:
            assert time.monotonic() < deadline, sql
            time.sleep(0.02)

    def set_standby_names(self, names: str | None) -> None:
        """Set synchronous_standby_names, and wait until it applies to all new commits."""
        verb = "reset synchronous_standby_names" if names is None else f"set synchronous_standby_names = '{names}'"
        self.query(f"alter system {verb}")
        self.query("select pg_reload_conf()")
        self.wait_for(f"select current_setting('synchronous_standby_names') = '{names or ''}'")
        # The checkpointer publishes the setting in shared memory. It reloads before each checkpoint, but the first
        # checkpoint may already be in progress.
        self.query("checkpoint")
        self.query("checkpoint")

    def begin_smart_shutdown(self) -> None:
        """Make the server reject logins. It runs until its sessions have ended."""
        assert self.process is not None
        self.process.send_signal(signal.SIGTERM)
        deadline = time.monotonic() + 60
        while "stopping" not in (self.data / "postmaster.pid").read_text():
            assert time.monotonic() < deadline
            time.sleep(0.02)

    def stop(self) -> None:
        """Perform a fast shutdown."""
        assert self.process is not None
        self.process.send_signal(signal.SIGINT)
        self.process.wait(60)
        self.process = None

    def kill(self) -> None:
        """Kill the postmaster and all its children, simulating a host crash."""
        if self.process is None:
            return
        postmaster = ProcessHandle.from_pid(self.process.pid) if self.process.poll() is None else None
        if postmaster is not None:
            postmaster.send_signal(signal.SIGSTOP)  # prevent new forks
            family = [
                p
                for p in map(ProcessHandle.from_pid, (self.process.pid, *find_descendants(self.process.pid)))
                if p is not None
            ]
            shared = find_mapped_shared_memory(*(process.pid for process in family))
            for process in family:
                process.send_signal(signal.SIGKILL)
            for process in family:
                process.wait(60)  # wait for exit only: orphans may be reaped late
            remove_shared_memory(shared)
        self.process.wait()
        self.process = None


@contextmanager
def frozen(*pids: int) -> Iterator[None]:
    """Suspend the processes with SIGSTOP for the duration of the block. Ignore processes that have exited."""
    with ExitStack() as thaw:
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGSTOP)
                thaw.enter_context(suppress(ProcessLookupError))
                thaw.callback(os.kill, pid, signal.SIGCONT)
        yield
