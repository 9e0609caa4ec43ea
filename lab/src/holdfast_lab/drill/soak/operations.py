"""The operator's commands. After an error or a kill, the operator does nothing but run the command again."""

import asyncio
from typing import Final

from holdfast_lab.drill.soak.context import TABLESPACE_DIR, TIMEOUTS, SoakContext, create_directory
from holdfast_lab.drill.soak.schedule import Operation, ScheduledEvent

_ADDED_NODE: Final = "n4"
_MIGRATIONS: Final = (
    "ALTER TABLE accounts ALTER balance TYPE numeric",
    "CREATE INDEX ON accounts (owner)",
    "ALTER TABLE accounts ALTER balance TYPE bigint",
    "ALTER TABLE accounts ADD CHECK (id >= 0)",
)


class Operator:
    """The operations of one run, and the results that they must have."""

    def __init__(self, context: SoakContext) -> None:
        self._context = context
        self._cluster = context.cluster
        self._backups = 0
        self.migrations = 0
        self.work_mem_mb = 4

    async def perform(self, event: ScheduledEvent) -> None:
        """Return once the operation has succeeded. Raises `HoldfastError`."""
        self._context.report(f"{event.kind} begins")
        match event.kind:
            case Operation.SWITCHOVER:
                await self._switch_over(event.duration_s)
            case Operation.BACKUP:
                kind = ("incremental", "differential", "full")[self._backups % 3]
                self._backups += 1
                await self._run(event, "backup", "create", f"--type={kind}")
            case Operation.MIGRATION:
                await self._migrate(event)
            case Operation.PARAMETER_CHANGE:
                self.work_mem_mb += 1
                await self._run(event, "config", "set", f"work_mem={self.work_mem_mb}MB")
            case Operation.REINITIALIZATION:
                await self._reinitialize(event)
            case Operation.MEMBERSHIP:
                await self._add_and_remove_node(event)
            case Operation.CERTIFICATE_RENEWAL:
                await self._renew_certificates(event)
            case _:
                host = await self._context.find_host(event.target)
                async with self._context.locks[host.name]:
                    await asyncio.to_thread(host.run, "systemctl restart holdfast-proxy")

    async def _attempt(self, kill_after_s: float, *arguments: str) -> bool:
        try:
            async with asyncio.timeout(kill_after_s or None):
                if await self._context.attempt(*arguments):
                    return True
        except TimeoutError:
            self._context.result.killed_commands += 1
            self._context.report(f"killed holdfast {' '.join(arguments[:2])}")
        await asyncio.sleep(TIMEOUTS.soak_retry_interval_s)
        return False

    async def _run(self, event: ScheduledEvent, *arguments: str) -> None:
        if not await self._attempt(event.duration_s, *arguments):
            await self._context.repeat(*arguments)

    async def _switch_over(self, kill_after_s: float) -> None:
        while not await self._attempt(kill_after_s, "switchover", "--force"):  # the fixture has an unlogged table
            kill_after_s = 0

    async def _migrate(self, event: ScheduledEvent) -> None:
        statement = _MIGRATIONS[self.migrations % len(_MIGRATIONS)]
        self.migrations += 1
        path = self._cluster.bed.root / f"V{self.migrations}.sql"
        path.write_text(f"{statement};\nINSERT INTO migrations VALUES ({self.migrations});\n")
        dsn = self._cluster.write_dsns[0].replace(f":{self._cluster.app_password}@", "@")
        await self._run(event, "migrate", "run", str(path), f"--dbname={dsn}")

    async def _reinitialize(self, event: ScheduledEvent) -> None:
        kill_after_s = event.duration_s
        host = await self._context.find_host(event.target or 1)
        while not await self._attempt(kill_after_s, "node", "reinit", host.name):
            kill_after_s = 0
            if await self._context.find_primary() == host.name:
                host = await self._context.find_host(1)

    async def _add_and_remove_node(self, event: ScheduledEvent) -> None:
        host = self._cluster.hosts.get(_ADDED_NODE)
        if host is None:
            host = await asyncio.to_thread(self._cluster.add_host, _ADDED_NODE)
            await asyncio.to_thread(create_directory, host, TABLESPACE_DIR)
            await asyncio.to_thread(host.run, f"{_ADDED_NODE}/install.sh")
        await asyncio.to_thread(host.power_on)
        await self._run(event, "node", "add", _ADDED_NODE)
        while not await self._attempt(0, "node", "remove", _ADDED_NODE):
            if await self._context.find_primary() == _ADDED_NODE:
                await self._switch_over(0)
        await asyncio.to_thread(host.shut_down)

    async def _renew_certificates(self, event: ScheduledEvent) -> None:
        host = await self._context.find_host(event.target)
        source = self._cluster.directory / "hosts" / host.name / "config"
        for name in ("tls", "proxy"):
            certificate = source / f"{name}.crt"
            await self._run(
                event, "cluster", "certificates", "renew", str(certificate), f"--ca={self._cluster.directory}/ca"
            )
            for path in (certificate, certificate.with_suffix(".key")):
                host.path(f"/etc/holdfast/{path.name}").write_bytes(path.read_bytes())
