"""The manual's commands install the pipeline, and close a gap in it while orders are placed."""

import asyncio
import json
import os
import shutil
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from aiokafka import AIOKafkaConsumer
from aiokafka.admin import AIOKafkaAdminClient, RecordsToDelete
from psycopg.conninfo import conninfo_to_dict

from shop.sales import list_partitions
from shop_drills.deployment import deploy, wait_for
from shop_drills.kafka.pipeline import FILES, TIMEOUT_S, Pipeline, build_connector_settings, open_pipeline
from shop_drills.trial import Trial
from tests.support.project_files import read_commands

pytestmark = [pytest.mark.live, pytest.mark.timeout(1200)]

RUNBOOK = "runbooks/cdc-gap.md"
VARIABLES = {"host": "PGHOST", "port": "PGPORT", "user": "PGUSER", "password": "PGPASSWORD", "dbname": "PGDATABASE"}


async def run_script(pipeline: Pipeline, script: str, directory: Path | None = None, stdin: str = "") -> str:
    """Run commands as a superuser who connects through a proxy."""
    shop = pipeline.shop
    login = conninfo_to_dict(await shop.cluster.direct_dsn(await shop.primary())) | {"port": shop.ports["proxy1"]}
    programs = (Path(sys.executable).parent, shop.cluster.file.postgresql.path, os.environ["PATH"])
    environment = {
        **os.environ,
        **shop.environment,
        **{variable: str(login[name]) for name, variable in VARIABLES.items()},
        "CONNECT_URL": pipeline.kafka.connect_url,
        "PATH": os.pathsep.join(map(str, programs)),
    }
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        "bash", "-ec", script, env=environment, cwd=directory, stdin=pipe, stdout=pipe, start_new_session=True
    )
    output, _ = await process.communicate(stdin.encode())
    print(output.decode())
    assert process.returncode == 0
    return output.decode()


async def follow(pipeline: Pipeline, heading: str) -> str:
    (script,) = read_commands(RUNBOOK, heading)
    return await run_script(pipeline, script)


async def install_by_hand(pipeline: Pipeline) -> None:
    directory = shutil.copytree(FILES, pipeline.shop.directory / "deploy/kafka")
    (directory / "connector.json").write_text(json.dumps(build_connector_settings(pipeline.shop.dsn)))
    (script,) = read_commands("admin/kafka.md")
    await run_script(pipeline, script, directory, f"{pipeline.password}\n" * 2)


async def wait_for_orders(trial: Trial) -> None:
    count = len(trial.acknowledged) + 20

    async def are_placed() -> bool:
        return len(trial.acknowledged) >= count

    await wait_for(are_placed, "further orders")


async def count_old_missing_events(pipeline: Pipeline) -> int:
    """Count the missing events that precede an applied one by more than any two partitions differ."""
    newest = "SELECT max(created_at) FROM outbox WHERE id NOT IN (SELECT id FROM missing_sales_events)"
    query = f"SELECT count(*) FROM missing_sales_events WHERE created_at < ({newest}) - interval '3 s'"
    ((count,),) = await pipeline.shop.query(query)
    return int(count)


@asynccontextmanager
async def repair_under_load(trial: Trial, pipeline: Pipeline) -> AsyncIterator[None]:
    """Place orders while the block causes a gap and resumes the stream. Then close the gap."""

    async def has_gap() -> bool:
        return await count_old_missing_events(pipeline) > 0

    closing = asyncio.Event()
    orders = trial.load(lambda n: trial.checkout(customer=f"customer-{n % 5}", timeout_s=40), 5, 1000, until=closing)
    await wait_for_orders(trial)
    yield
    await wait_for(has_gap, "new events to overtake the missing ones", TIMEOUT_S)
    await wait_for_orders(trial)
    assert await has_gap()
    await follow(pipeline, "Publishing the missing events")
    await wait_for_orders(trial)
    closing.set()
    assert not (await orders).where(lambda reply: not reply.ok and reply.outcome != "503 overloaded")
    assert await pipeline.count_wrong_customers() == 0
    assert await pipeline.shop.query("SELECT count(*) FROM missing_sales_events") == [(0,)]


async def expire_messages(pipeline: Pipeline) -> None:
    """Advance the start of each partition to its end, as the retention does."""
    admin = AIOKafkaAdminClient(bootstrap_servers=pipeline.kafka.bootstrap_servers)
    await admin.start()
    async with AIOKafkaConsumer(bootstrap_servers=pipeline.kafka.bootstrap_servers) as reader:
        ends = await reader.end_offsets(await list_partitions(admin))
    await admin.delete_records({partition: RecordsToDelete(end) for partition, end in ends.items()})
    await admin.close()


async def test_runbook_repairs_the_read_model_after_a_lost_slot_and_after_expired_messages() -> None:
    async with deploy(print, for_kafka=True) as shop:
        await shop.reset(("valkey", "app1"))
        async with open_pipeline(shop, shop.cluster, install_by_hand) as pipeline, Trial(shop) as trial:

            async def has_failed() -> bool:
                return (await pipeline.read_task_state()).startswith("FAILED")

            async def has_exited() -> bool:
                return not shop.is_running("consumer1")

            await shop.restart("app1")
            await pipeline.start_consumers(1)
            async with repair_under_load(trial, pipeline):
                await pipeline.drop_slot()
                await wait_for(has_failed, "the connector to fail", TIMEOUT_S)
                await wait_for_orders(trial)
                assert "no longer available on the server" in await follow(pipeline, "Finding the cause")
                await follow(pipeline, "Replacing the slot")

            await pipeline.wait_until_protected()
            async with repair_under_load(trial, pipeline):
                await shop.kill("consumer1")
                await wait_for_orders(trial)
                await expire_messages(pipeline)
                await pipeline.start_consumers(1)
                await wait_for(has_exited, "the consumer to exit")
                assert "the group has no valid position" in shop.log_file("consumer1").read_text()
                await follow(pipeline, "Skipping expired messages")
                await pipeline.start_consumers(1)
    assert trial.result.lost == 0
