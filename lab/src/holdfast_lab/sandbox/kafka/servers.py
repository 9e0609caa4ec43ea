"""One broker in KRaft mode, and one worker of Kafka Connect. Neither authenticates its clients."""

import asyncio
import secrets
import signal
import subprocess
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress
from itertools import islice
from pathlib import Path
from typing import Any, Final, Literal

import aiohttp

from holdfast.core.model.errors import HostEnvironmentError
from holdfast_lab.sandbox.kafka.programs import KafkaPrograms
from holdfast_lab.sandbox.layout import LOOPBACK
from holdfast_lab.sandbox.ports import iter_free_ports

type Server = Literal["broker", "worker"]

_CLASSES: Final = {"broker": "kafka.Kafka", "worker": "org.apache.kafka.connect.cli.ConnectDistributed"}
_READY_MESSAGES: Final = {"broker": "Kafka Server started", "worker": "Finished starting connectors and tasks"}
_JAVA_OPTIONS: Final = (
    *("-Xmx512m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"),  # the cluster needs the same CPUs
    *(
        "-XX:-UsePerfData",
        "-Dorg.slf4j.simpleLogger.showDateTime",
        "-Dorg.slf4j.simpleLogger.dateTimeFormat=HH:mm:ss.SSS",
    ),
)
_HEADERS: Final = {"Content-Type": "application/json"}
_START_TIMEOUT_S: Final = 240
_POLL_INTERVAL_S: Final = 0.1


class KafkaServers:
    """The servers, whose addresses and data survive `kill`. They end with this process at the latest.

    ``worker_settings`` is the text of a properties file, and ``environment`` that of the worker. Methods raise
    `HostEnvironmentError`.
    """

    def __init__(
        self, programs: KafkaPrograms, directory: Path, worker_settings: str, environment: Mapping[str, str]
    ) -> None:
        broker, controller, rest = islice(iter_free_ports(secrets.randbits(32)), 3)
        self.bootstrap_servers = f"{LOOPBACK}:{broker}"
        self.connect_url = f"http://{LOOPBACK}:{rest}"
        self._programs = programs
        self._directory = directory
        self._environment = environment
        self._processes: dict[Server, subprocess.Popen[bytes]] = {}
        own_broker_settings = {
            "process.roles": "broker,controller",
            "node.id": 1,
            "listeners": f"PLAINTEXT://{self.bootstrap_servers},CONTROLLER://{LOOPBACK}:{controller}",
            "controller.listener.names": "CONTROLLER",
            "controller.quorum.voters": f"1@{LOOPBACK}:{controller}",
            "log.dirs": directory / "data",
            "auto.create.topics.enable": "false",
            "offsets.topic.replication.factor": 1,
            "offsets.topic.num.partitions": 1,
        }
        own_worker_settings = {
            "bootstrap.servers": self.bootstrap_servers,
            "listeners": self.connect_url,
            "plugin.path": programs.plugins,
            "plugin.discovery": "service_load",
            **{f"{topic}.storage.replication.factor": 1 for topic in ("config", "offset", "status")},
        }
        directory.mkdir(parents=True, exist_ok=True)
        (directory / "broker.properties").write_text(_format_properties(own_broker_settings))
        (directory / "worker.properties").write_text(f"{worker_settings}\n{_format_properties(own_worker_settings)}")

    def _spawn(self, server: Server, *arguments: str) -> subprocess.Popen[bytes]:
        java = (self._programs.java, *_JAVA_OPTIONS, f"-Djava.io.tmpdir={self._directory}")
        command = ["setpriv", "--pdeathsig=KILL", *java, "-cp", f"{self._programs.libraries}/*", *arguments]
        with (self._directory / f"{server}.log").open("ab") as log:
            return subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self._directory,
                env={"PATH": "/usr/bin:/bin", **self._environment},
            )

    async def format_storage(self) -> None:
        options = ("--config=broker.properties", f"--cluster-id={secrets.token_urlsafe(16)}")
        process = self._processes["broker"] = self._spawn("broker", "kafka.tools.StorageTool", "format", *options)
        if await asyncio.to_thread(process.wait) != 0:
            raise HostEnvironmentError(f"could not format Kafka's storage: {self.read_log('broker')[-2000:]}")

    async def start(self, *servers: Server) -> None:
        """Start the servers together, and wait until they serve."""
        earlier = {server: len(self.read_log(server)) for server in servers}
        for server in servers:
            self._processes[server] = self._spawn(server, _CLASSES[server], f"{server}.properties")
        deadline_s = asyncio.get_running_loop().time() + _START_TIMEOUT_S
        for server in servers:
            while _READY_MESSAGES[server] not in (log := self.read_log(server)[earlier[server] :]):
                if self._processes[server].poll() is not None or asyncio.get_running_loop().time() > deadline_s:
                    raise HostEnvironmentError(f"Kafka's {server} did not start: {log[-2000:]}")
                await asyncio.sleep(_POLL_INTERVAL_S)

    def send_signal(self, server: Server, number: signal.Signals) -> None:
        self._processes[server].send_signal(number)

    async def kill(self, *servers: Server) -> None:
        """Send SIGKILL to those of the servers that have been started, and wait for their exit."""
        for server in servers:
            if process := self._processes.pop(server, None):
                process.kill()
                await asyncio.to_thread(process.wait)

    def read_log(self, server: Server) -> str:
        with suppress(FileNotFoundError):
            return (self._directory / f"{server}.log").read_text(errors="replace")
        return ""

    async def request(self, method: str, path: str, body: object = None) -> Any:
        """Call the worker's REST interface, and return the decoded response, or None if it is empty."""
        try:
            async with aiohttp.request(method, self.connect_url + path, json=body, headers=_HEADERS) as response:
                if not response.ok:
                    raise HostEnvironmentError(f"Kafka Connect refused {method} {path}: {await response.text()}")
                return await response.json(content_type=None)
        except aiohttp.ClientError as error:
            raise HostEnvironmentError(f"Kafka Connect did not answer {method} {path}: {error}") from error


def _format_properties(settings: Mapping[str, object]) -> str:
    return "".join(f"{name}={value}\n" for name, value in settings.items())


@asynccontextmanager
async def run_kafka(
    programs: KafkaPrograms, directory: Path, worker_settings: str, environment: Mapping[str, str]
) -> AsyncIterator[KafkaServers]:
    """Yield running `KafkaServers` with empty storage in ``directory``. Raises `HostEnvironmentError`."""
    servers = KafkaServers(programs, directory, worker_settings, environment)
    try:
        await servers.format_storage()
        await servers.start("broker", "worker")
        yield servers
    finally:
        await servers.kill("worker", "broker")
