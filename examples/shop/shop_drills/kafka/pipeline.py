"""Kafka, the connector and the consumers of a deployment, configured by the files in ``deploy/kafka``."""

import asyncio
import contextlib
import json
import os
import secrets
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any, Final

import psycopg
from psycopg import sql
from psycopg.conninfo import conninfo_to_dict

from holdfast.core.model.errors import HoldfastError
from holdfast.features.cdc.operations import read_slots
from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.hosts.cluster import HostCluster
from holdfast_lab.drill.hosts.probes import fetch, wait_until
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.kafka.programs import provide_programs
from holdfast_lab.sandbox.kafka.servers import KafkaServers, run_kafka
from shop_drills.deployment import Deployment, wait_for

FILES: Final = Path(__file__).parents[2] / "deploy" / "kafka"
CONNECTOR: Final = "/connectors/shop"
SLOT: Final = "shop"
TIMEOUT_S: Final = 180
_REMOVE_OBJECTS: Final = (
    "DROP PUBLICATION shop; DROP SCHEMA debezium CASCADE; DROP OWNED BY debezium; DROP ROLE debezium"
)
_DIFFERENCES: Final = """
    SELECT count(*) FROM customer_sales
    FULL JOIN (SELECT customer, count(*), sum(total_cents) FROM orders GROUP BY customer) AS actual USING (customer)
    WHERE (orders, total_cents) IS DISTINCT FROM (count, sum)"""


def build_connector_settings(dsn: str) -> dict[str, str]:
    """Return the documented settings, with the first address and the database in ``dsn``."""
    target = {name: str(value).split(",")[0] for name, value in conninfo_to_dict(dsn).items()}
    return dict(json.loads((FILES / "connector.json").read_text())) | {
        "database.hostname": target["host"],
        "database.port": target["port"],
        "database.dbname": target["dbname"],
        "database.sslmode": target.get("sslmode", "prefer"),
        "database.sslrootcert": target.get("sslrootcert", ""),
    }


class Pipeline:
    """A running pipeline. Methods raise `HoldfastError` and `psycopg.Error`."""

    def __init__(
        self, shop: Deployment, cluster: LocalCluster | HostCluster, kafka: KafkaServers, password: str
    ) -> None:
        self.shop = shop
        self.kafka = kafka
        self.password = password
        """That of the connector's role."""
        self._cluster = cluster

    async def query_as_superuser(self, statement: str | sql.Composed) -> list[tuple[Any, ...]]:
        return await fetch(await self._cluster.direct_dsn(await self.shop.primary()), statement)

    async def install(self) -> None:
        """Follow the manual: create the database's objects, the topics and the connector."""
        await self.query_as_superuser((FILES / "database.sql").read_text())
        await self.query_as_superuser(sql.SQL("ALTER ROLE debezium PASSWORD {}").format(self.password))
        command = (sys.executable, "-m", "shop.consumer", "--setup")
        environment = {**os.environ, **self.shop.environment}
        setup = await asyncio.to_thread(subprocess.run, command, env=environment, capture_output=True, text=True)
        if setup.returncode != 0:
            raise FaultInjectionError(f"could not create the topics: {setup.stderr[-2000:]}")
        await self.kafka.request("PUT", f"{CONNECTOR}/config", build_connector_settings(self.shop.dsn))

    async def wait_until_protected(self) -> None:
        """Wait until the cluster is healthy, the connector streams, and every standby has a copy of its slot."""

        async def is_protected() -> bool:
            with contextlib.suppress(HoldfastError):
                report = await read_slots(self._cluster)
                is_streaming = [slot.state for slot in report.slots] == ["streaming"]
                return is_streaming and not report.list_not_ready() and await self._cluster.wait_until_healthy(0)
            return False

        if not await wait_until(is_protected, TIMEOUT_S, 0.5):
            raise FaultInjectionError(f"the slot was not ready within {TIMEOUT_S} s: {await self.read_task_state()}")

    async def read_task_state(self) -> str:
        """Return the state that Kafka Connect reports for the task, and the first line of its error."""
        for task in (await self.kafka.request("GET", f"{CONNECTOR}/status"))["tasks"]:
            return f"{task['state']} {task.get('trace', '').partition('\n')[0]}".strip()
        return "no task"

    async def start_consumers(self, count: int) -> None:
        """Start those of the first ``count`` consumers that are not running."""
        names = [f"consumer{number}" for number in range(1, count + 1)]
        await self.shop.start(*names, command=["-m", "shop.consumer"])

    async def count_wrong_customers(self, timeout_s: float = TIMEOUT_S) -> int:
        """Wait until the read model equals the table of orders, and return the number of customers who differ."""

        async def count() -> int:
            ((wrong,),) = await self.shop.query(_DIFFERENCES)
            return int(wrong)

        async def is_equal() -> bool:
            return await count() == 0

        await wait_until(is_equal, timeout_s, 0.5)
        return await count()

    async def drop_slot(self, node: str | None = None) -> None:
        """Drop the slot on a node, by default the primary, after ending any process that uses it."""
        dsn = await self._cluster.direct_dsn(node or await self.shop.primary())
        rows = f"FROM pg_replication_slots WHERE slot_name = '{SLOT}'"

        async def is_dropped() -> bool:
            with contextlib.suppress(psycopg.errors.ObjectInUse):
                await fetch(
                    dsn, f"SELECT pg_terminate_backend(active_pid, 5000), pg_drop_replication_slot('{SLOT}') {rows}"
                )
                return True
            return False

        await wait_for(is_dropped, "the slot to be dropped")


@contextlib.asynccontextmanager
async def open_pipeline(
    shop: Deployment,
    cluster: LocalCluster | HostCluster,
    install: Callable[[Pipeline], Awaitable[None]] = Pipeline.install,
) -> AsyncIterator[Pipeline]:
    """Yield a pipeline without consumers. The shop's processes that start in the block publish their orders."""
    programs = await asyncio.to_thread(provide_programs, print)
    password = secrets.token_hex(16)
    worker_settings = (FILES / "worker.properties").read_text()
    async with run_kafka(programs, shop.directory / "kafka", worker_settings, {"DEBEZIUM_PASSWORD": password}) as kafka:
        pipeline = Pipeline(shop, cluster, kafka, password)
        shop.kafka_servers = kafka.bootstrap_servers
        try:
            await install(pipeline)
            await pipeline.wait_until_protected()
            yield pipeline
        finally:
            shop.kafka_servers = ""
            await kafka.kill("worker")
            with contextlib.suppress(HoldfastError, psycopg.Error):  # an error of the block says more
                await pipeline.drop_slot()
                await pipeline.query_as_superuser(_REMOVE_OBJECTS)
