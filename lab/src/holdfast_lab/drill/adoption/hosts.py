"""Three PostgreSQL servers and etcd on loopback, with the commands that an operator would run on them."""

import asyncio
import contextlib
import json
import secrets
import shutil
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import psutil
import psycopg
import tomlkit
from psycopg.conninfo import make_conninfo

from holdfast.postgres.environment import build_environment
from holdfast.postgres.installation import find_installation
from holdfast.postgres.process import PidFile, find_server_processes
from holdfast.postgres.programs import build_user_arguments, run_program
from holdfast.system.account import resolve_os_user
from holdfast.system.files import make_directory, write_atomically
from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.server_user import build_holdfast_command
from holdfast_lab.sandbox.etcd_installation import find_etcd
from holdfast_lab.sandbox.etcd_server import PrivateEtcd
from holdfast_lab.sandbox.ports import iter_free_ports

NODES: Final = ("pg-1", "pg-2", "pg-3")
ADDRESSES: Final = {node: f"127.0.0.{number}" for number, node in enumerate(NODES, 1)}
HOLDFAST: Final = (sys.executable, "-m", "holdfast.cli")
_WAIT_TIMEOUT_S: Final = 120
_POLL_S: Final = 0.1


class Hosts:
    """The files, ports and processes of the drill. Methods raise `FaultInjectionError` if a step fails."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.user = resolve_os_user(None)
        self.holdfast = build_holdfast_command(self.user)
        self.installation = find_installation(None, root / "postgresql")
        self.password = secrets.token_hex(12)
        self.free_ports = iter_free_ports(secrets.randbits(32))
        self.ports = {node: next(self.free_ports) for node in NODES}
        self._processes: list[asyncio.subprocess.Process] = []
        self.proxy_port = next(self.free_ports)
        self._etcd_tls_port = next(self.free_ports)
        os_user = None if self.user is None else self.user.name
        etcd = find_etcd(os_user=os_user, copy_dir=root / "bin")
        client_port = next(self.free_ports)
        peer_port = next(self.free_ports)
        options = (  # Patroni uses the unencrypted port
            f"--listen-client-urls=http://127.0.0.1:{client_port},https://127.0.0.1:{self._etcd_tls_port}",
            f"--cert-file={root}/etcd-tls/tls.crt",
            f"--key-file={root}/etcd-tls/tls.key",
        )
        self.etcd = PrivateEtcd(etcd, root / "etcd", client_port, peer_port, root / "etcd.log", os_user, None, options)
        for name in (*NODES, "archive"):
            make_directory(root / name, self.user)
        self.write(root / "superuser", self.password)

    def write(self, path: Path, text: str) -> None:
        """Write a file that belongs to the servers' user."""
        make_directory(path.parent, self.user)
        write_atomically(path, text, self.user)

    def get_data_dir(self, node: str) -> Path:
        return self.root / node / "data"

    def get_agent_file(self, node: str) -> Path:
        return self.root / node / "holdfast" / "agent.toml"

    def read_postmaster_pid(self, node: str) -> int | None:
        pid_file = PidFile.read(self.get_data_dir(node))
        return None if pid_file is None else pid_file.pid

    async def install(self) -> None:
        """Run ``holdfast init --adopt``, and install its files with the drill's paths and ports."""
        output = self.root / "init"
        hosts = [f"--node={node}={address}" for node, address in ADDRESSES.items()]
        options = ("--adopt", self.root, "--superuser-password-file", self.root / "superuser")
        await self.run_program("init.log", (*HOLDFAST, "init", output, *options, *hosts))
        for node in NODES:
            directory = self.get_agent_file(node).parent
            for path in (output / "hosts" / node / "config").iterdir():
                self.write(directory / path.name, path.read_text().replace("/etc/holdfast", str(directory)))
            home = self.root / node
            paths = {"data_dir": self.get_data_dir(node), "bin_dir": self.installation.bin_dir, "socket_dir": home}
            postgres = {"port": self.ports[node], **{name: str(path) for name, path in paths.items()}}
            state = {"state_dir": str(home / "state")}
            api = {"port": next(self.free_ports)}
            self.edit_settings(directory / "agent.toml", node=state, postgres=postgres, api=api)
        directory = self.get_agent_file(NODES[0]).parent
        ports = {"write_port": self.proxy_port, "read_port": next(self.free_ports), "api_port": next(self.free_ports)}
        self.edit_settings(directory / "proxy.toml", proxy=ports)
        for name in ("tls.crt", "tls.key"):
            self.write(self.root / "etcd-tls" / name, (directory / name).read_text())

    def edit_settings(self, path: Path, **sections: Mapping[str, object]) -> None:
        document: Any = tomlkit.parse(path.read_text())
        document["dcs"] = {"endpoints": [f"https://127.0.0.1:{self._etcd_tls_port}"]}
        for name, values in sections.items():
            document[name].update(values)
        self.write(path, tomlkit.dumps(document))

    async def run_program(self, log: str, command: Sequence[object], *, as_server: bool = False) -> None:
        """Run a program to completion. See `spawn`."""
        if await (await self.spawn(log, command, as_server=as_server)).wait() != 0:
            detail = " ".join((self.root / log).read_text().splitlines()[-3:])
            raise FaultInjectionError(f"{' '.join(map(str, command))} failed: {detail}")

    async def run_postgres_program(self, *arguments: object) -> None:
        result = await run_program(self.installation, list(map(str, arguments)), self.user, working_dir=self.root)
        if result.status != 0:
            raise FaultInjectionError(f"{arguments[0]} failed: {result.last_error}")

    async def spawn(
        self, log: str, command: Sequence[object], *, as_server: bool = False
    ) -> asyncio.subprocess.Process:
        """Start a process that writes to the file ``log``, optionally as the servers' user."""
        identity = {"env": build_environment(HOME=str(self.root)), **build_user_arguments(self.user)}
        with (self.root / log).open("ab") as output:
            process = await asyncio.create_subprocess_exec(
                *map(str, command),
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
                umask=0o022,  # the servers' user runs what pip installs
                **({"cwd": self.root, **identity} if as_server else {}),
            )
        self._processes.append(process)
        return process

    async def start_command(self, node: str, *arguments: str) -> asyncio.subprocess.Process:
        """Start ``holdfast`` with the node's agent file."""
        command = (*self.holdfast, *arguments, "--config", str(self.get_agent_file(node)))
        process = await asyncio.create_subprocess_exec(*command, stdout=subprocess.PIPE, stderr=subprocess.PIPE)
        self._processes.append(process)
        return process

    async def run_command(self, node: str, *arguments: str, may_refuse: bool = False) -> dict[str, Any]:
        """Run ``holdfast`` with the node's agent file, and return its JSON output."""
        process = await self.start_command(node, *arguments, "--json")
        output, errors = await process.communicate()
        if process.returncode != 0 and not (may_refuse and output):
            raise FaultInjectionError(f"holdfast {' '.join(arguments)} failed on {node}: {errors.decode().strip()}")
        return dict(json.loads(output))

    async def connect(self, *nodes: str, **options: Any) -> psycopg.AsyncConnection[tuple[Any, ...]]:
        """Connect to one node, or to the primary among several. Raises `psycopg.OperationalError`.

        Unless libpq ``options`` say otherwise, the connection is that of role postgres, and is not encrypted.
        """
        defaults: dict[str, Any] = {
            "host": ",".join(ADDRESSES[node] for node in nodes),
            "port": ",".join(str(self.ports[node]) for node in nodes),
            "target_session_attrs": "any" if len(nodes) == 1 else "primary",
            "user": "postgres",
            "password": self.password,
            "dbname": "postgres",
            "sslmode": "disable",
            "client_encoding": "UTF8",
            "connect_timeout": 10,
        }
        return await psycopg.AsyncConnection.connect(make_conninfo(**defaults | options), autocommit=True)

    async def fetch(self, node: str, query: str) -> list[Any]:
        """Return the first column of a query's result. Raises `psycopg.Error`."""
        async with await self.connect(node) as connection:
            cursor = await connection.execute(query.encode())
            return [row[0] for row in await cursor.fetchall()] if cursor.description else []

    async def wait_for_rows(self, node: str, query: str, expected: list[Any]) -> None:
        async def has_rows() -> bool:
            return await self.fetch(node, query) == expected

        await wait_for(has_rows, f"{expected} from {query!r} on {node}")

    async def wait_for_standbys(self, primary: str, count: int = len(NODES) - 1) -> None:
        query = "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming'"
        await self.wait_for_rows(primary, query, [count])

    def kill_postgres(self, node: str) -> None:
        for process in find_server_processes(self.get_data_dir(node)):
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()

    async def close(self) -> None:
        for process in self._processes:
            if process.returncode is None:
                process.kill()
            await process.wait()
        for node in NODES:
            with contextlib.suppress(FaultInjectionError):  # unlike SIGKILL, this frees the shared memory
                await self.run_postgres_program("pg_ctl", "stop", "-m", "immediate", "-D", self.get_data_dir(node))
            self.kill_postgres(node)
        await self.etcd.stop(kill=True)


@contextlib.asynccontextmanager
async def open_hosts() -> AsyncIterator[Hosts]:
    """Install Holdfast's files and start etcd in a temporary directory. Stop every process and remove it afterwards."""
    root = Path(tempfile.mkdtemp(prefix="holdfast-adopt-"))
    try:
        await asyncio.to_thread(root.chmod, 0o755)  # the servers may run as another user
        hosts = Hosts(root)
        try:
            await hosts.install()
            await hosts.etcd.start()
            await hosts.etcd.wait_until_ready()
            yield hosts
        finally:
            await hosts.close()
    finally:
        shutil.rmtree(root, ignore_errors=True)


async def wait_for(condition: Callable[[], Awaitable[object]], description: str) -> None:
    """Poll ``condition``, treating a failed connection as false. Raises `FaultInjectionError` on timeout."""
    try:
        async with asyncio.timeout(_WAIT_TIMEOUT_S):
            while True:
                with contextlib.suppress(psycopg.OperationalError):
                    if await condition():
                        return
                await asyncio.sleep(_POLL_S)
    except TimeoutError:
        raise FaultInjectionError(f"timed out after {_WAIT_TIMEOUT_S} s waiting for {description}") from None
