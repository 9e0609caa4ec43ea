"""A local SeaweedFS server that provides an S3 bucket with TLS, for drills and tests."""

import asyncio
import json
import os
import secrets
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from itertools import islice
from pathlib import Path

import aiohttp

from holdfast.core.model.errors import BackupError, HostEnvironmentError
from holdfast.features.backup.engines.programs import find_program
from holdfast.features.backup.settings import BackupSettings
from holdfast.features.backup.store import open_store
from holdfast.system.files import make_directory, write_durably
from holdfast.system.security.pki import CertificateAuthority
from holdfast_lab.sandbox.layout import LOOPBACK
from holdfast_lab.sandbox.ports import iter_free_ports

BUCKET = "backups"
_SERVICES = ("s3", "filer", "master", "volume")
_START_TIMEOUT_S = 180
_POLL_INTERVAL_S = 0.1


class S3Server:
    """A server whose address and objects survive `stop`. Only its S3 port is authenticated: store no real data."""

    def __init__(self, directory: Path, address: str | None = None) -> None:
        """Prepare ``directory``. Raises `HostEnvironmentError` if SeaweedFS is not installed.

        ``address`` replaces the loopback address of the S3 port.
        """
        program = find_program("seaweedfs", "weed")
        if program is None:
            raise HostEnvironmentError(
                "SeaweedFS is not installed: put `weed` on PATH (conda-forge: seaweedfs), "
                "or run ./holdfast with micromamba installed"
            )
        self._program = program
        self._address = address
        self._directory = directory
        self._process: subprocess.Popen[bytes] | None = None
        options = [f"{service}.{port}" for service in _SERVICES for port in ("port", "port.grpc")]
        self._ports = dict(zip(options, islice(iter_free_ports(secrets.randbits(32)), len(options)), strict=True))
        authority = CertificateAuthority.create("s3")
        issued = authority.issue("s3", (address or LOOPBACK, "localhost"))
        key = {"accessKey": secrets.token_hex(10), "secretKey": secrets.token_hex(20)}
        identity = {"name": "holdfast", "credentials": [key], "actions": ["Admin", "Read", "Write", "List"]}
        make_directory(directory / "data", None)
        for name, content in {
            "ca.crt": authority.certificate_pem,
            "server.crt": issued.certificate_pem,
            "server.key": issued.key_pem,
            "access-key": " ".join(key.values()),
            "s3.json": json.dumps({"identities": [identity]}),
            "master.toml": "[master.volume_growth]\ncopy_1 = 1\n",
        }.items():
            write_durably(directory / name, content, None)

    @property
    def settings(self) -> dict[str, str]:
        """The values of ``[backup]`` that select the bucket."""
        return {
            "repository": f"s3://{BUCKET}/holdfast",
            "s3_endpoint": f"https://{self._address or 'localhost'}:{self._ports['s3.port']}",
            "s3_key_file": str(self._directory / "access-key"),
            "s3_ca_file": str(self._directory / "ca.crt"),
        }

    async def start(self) -> None:
        """Start the server and wait until it stores objects, which takes 15 s. Raises `HostEnvironmentError`."""
        command = [self._program, "-logtostderr", "server", "-dir=data", f"-ip={LOOPBACK}", f"-ip.bind={LOOPBACK}"]
        command += ["-s3", "-s3.config=s3.json", "-s3.cert.file=server.crt", "-s3.key.file=server.key"]
        command += ["-s3.port.iceberg=0", "-s3.localSocket=s3.socket", "-filer.localSocket=filer.socket"]
        command += ["-master.telemetry=false", "-master.peers=none", "-master.electionTimeout=200ms"]
        command += ["-master.volumeSizeLimitMB=1024", "-volume.max=1000", "-volume.minFreeSpace=0"]
        command += [f"-{option}={port}" for option, port in self._ports.items()]
        if self._address:
            command.append(f"-s3.ip.bind={self._address}")
        log = self._directory / "server.log"
        with log.open("ab") as output:
            self._process = process = subprocess.Popen(  # noqa: ASYNC220  # cancellation must not lose the process
                command, cwd=self._directory, env={}, stdin=subprocess.DEVNULL, stdout=output, stderr=output
            )
        with suppress(TimeoutError):
            async with asyncio.timeout(_START_TIMEOUT_S):
                while process.poll() is None:
                    if await self._is_ready():
                        return
                    await asyncio.sleep(_POLL_INTERVAL_S)
        await self.stop()
        raise HostEnvironmentError(f"SeaweedFS did not start: see {log}")

    async def stop(self) -> None:
        """Kill the server, if it is running."""
        if self._process is not None:
            self._process.kill()
            await asyncio.to_thread(self._process.wait)
            for service in _SERVICES:  # SeaweedFS has no option for the location of these sockets
                with suppress(FileNotFoundError):
                    os.unlink(f"/tmp/seaweedfs-{service}-grpc-{self._ports[f'{service}.port.grpc']}.sock")

    async def _is_ready(self) -> bool:
        with suppress(aiohttp.ClientError, BackupError):
            async with aiohttp.ClientSession(
                skip_auto_headers=["Content-Type"]
            ) as session:  # a bucket is a directory of the filer
                await session.post(f"http://{LOOPBACK}:{self._ports['filer.port']}/buckets/{BUCKET}/")
            store = open_store(BackupSettings.model_validate(self.settings | {"repository": f"s3://{BUCKET}"}))
            for _ in range(2):  # the first write creates a volume, after which the master's warm-up period applies
                await store.put("ready", b"ready")
            return True
        return False


@asynccontextmanager
async def run_s3_server(directory: Path, address: str | None = None) -> AsyncIterator[S3Server]:
    """Yield a running server with its files in ``directory``. Raises `HostEnvironmentError`."""
    server = S3Server(directory, address)
    try:
        await server.start()
        yield server
    finally:
        await server.stop()
