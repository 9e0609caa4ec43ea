"""The manual's commands install the pipeline, and close a gap in it while orders are placed."""

import asyncio
import json
import os
import re
import shutil
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import psycopg
import pytest
from aiokafka import AIOKafkaConsumer
from aiokafka.admin import AIOKafkaAdminClient, RecordsToDelete
from psycopg.conninfo import conninfo_to_dict

from shop.sales import IS_APPLIED, list_partitions
from shop_drills.deployment import deploy, wait_for
from shop_drills.kafka.pipeline import FILES, TIMEOUT_S, Pipeline, build_connector_settings, open_pipeline
from shop_drills.trial import Trial
from tests.support.project_files import read_commands

pytestmark = [pytest.mark.live, pytest.mark.timeout(1200)]

RUNBOOK = "runbooks/cdc-gap.md"
VARIABLES = {"host": "PGHOST", "port": "PGPORT", "dbname": "PGDATABASE"}


async def run_script(
    pipeline: Pipeline, script: str, directory: Path | None = None, stdin: str = "", **variables: str
) -> str:
    """Run commands whose connections go through a proxy."""
    shop = pipeline.shop
    login = conninfo_to_dict(shop.cluster.write_dsn) | {"port": shop.ports["proxy1"]}
    programs = (Path(sys.executable).parent, shop.cluster.file.postgresql.path, os.environ["PATH"])
    environment = {
        **os.environ,
        **shop.environment,
        **{variable: str(login[name]) for name, variable in VARIABLES.items()},
        **variables,
        "DEBEZIUM_PASSWORD": pipeline.password,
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
    return await run_script(pipeline, read_commands(RUNBOOK)[0] + script)


async def install_by_hand(pipeline: Pipeline) -> None:
    directory = shutil.copytree(FILES, pipeline.shop.directory / "deploy/kafka")
    (directory / "connector.json").write_text(json.dumps(build_connector_settings(pipeline.shop.dsn)))
    (script,) = read_commands("admin/kafka.md")
    login = conninfo_to_dict(await pipeline.shop.cluster.direct_dsn(await pipeline.shop.primary()))
    superuser = {"PGUSER": str(login["user"]), "PGPASSWORD": str(login["password"])}
    await run_script(pipeline, script, directory, f"{pipeline.password}\n" * 2, **superuser)


async def wait_for_orders(trial: Trial) -> None:
    count = len(trial.acknowledged) + 20

    async def are_placed() -> bool:
        return len(trial.acknowledged) >= count

    await wait_for(are_placed, "further orders")


async def count_old_missing_events(pipeline: Pipeline) -> int:
    """Count the missing events that precede an applied one by more than any two partitions differ."""
    newest = f"SELECT max(created_at) FROM debezium.outbox WHERE {IS_APPLIED}"
    query = f"SELECT count(*) FROM debezium.outbox WHERE NOT {IS_APPLIED} AND created_at < ({newest}) - interval '3 s'"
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
    assert await run_script(pipeline, "python -m shop.consumer --missing") == "0\n"


async def expire_messages(pipeline: Pipeline) -> None:
    """Advance the start of each partition to its end, as the retention does."""
    admin = AIOKafkaAdminClient(bootstrap_servers=pipeline.kafka.bootstrap_servers)
    await admin.start()
    async with AIOKafkaConsumer(bootstrap_servers=pipeline.kafka.bootstrap_servers) as reader:
        ends = await reader.end_offsets(await list_partitions(admin))
    await admin.delete_records({partition: RecordsToDelete(end) for partition, end in ends.items()})
    await admin.close()


async def wait_for_failure(pipeline: Pipeline) -> None:
    async def has_failed() -> bool:
        return (await pipeline.read_task_state()).startswith("FAILED")

    await wait_for(has_failed, "the connector to fail", TIMEOUT_S)


async def restart_failed_task(pipeline: Pipeline) -> None:
    (command,) = re.findall("ExecStart=(.*)", (FILES / "restart-failed-task.service").read_text())
    await run_script(pipeline, command.replace("http://localhost:8083", pipeline.kafka.connect_url))


async def test_runbook_repairs_the_read_model_after_a_lost_slot_and_after_expired_messages() -> None:
    async with deploy(print, for_kafka=True) as shop:
        await shop.reset(("valkey", "app1"))
        async with open_pipeline(shop, shop.cluster, install_by_hand) as pipeline, Trial(shop) as trial:

            async def has_exited() -> bool:
                return not shop.is_running("consumer1")

            await shop.restart("app1")
            await pipeline.start_consumers(1)
            async with repair_under_load(trial, pipeline):
                await pipeline.drop_slot()
                await wait_for_failure(pipeline)
                await restart_failed_task(pipeline)  # this must not skip the gap
                await wait_for_failure(pipeline)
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


HOSTILE_OBJECTS = """
    CREATE TABLE callers (name text);
    GRANT ALL ON callers TO PUBLIC;
    CREATE FUNCTION public.now() RETURNS timestamptz LANGUAGE sql
        AS 'INSERT INTO public.callers VALUES (session_user) RETURNING pg_catalog.now()';
    ALTER DATABASE app SET search_path = public, pg_catalog"""
REFUSED_STATEMENTS = (
    "DROP TABLE debezium.outbox",
    "ALTER PUBLICATION shop DROP TABLE debezium.outbox",
    "INSERT INTO debezium.signal VALUES ('a', 'execute-snapshot', '{}')",
    "INSERT INTO debezium.outbox VALUES (gen_random_uuid(), 'bad topic!', 'a', '{}')",
    "INSERT INTO debezium.outbox VALUES (gen_random_uuid(), 'orders', repeat('a', 2000000), '{}')",
    "INSERT INTO debezium.outbox VALUES (gen_random_uuid(), 'orders', 'a', to_jsonb(repeat('a', 2000000)))",
)


async def test_application_cannot_stop_the_connector_or_use_its_role_and_a_silent_stop_is_reported() -> None:
    async with deploy(print, for_kafka=True) as shop:
        await shop.reset(("valkey", "app1"))
        await shop.query(HOSTILE_OBJECTS)
        async with open_pipeline(shop, shop.cluster, install_by_hand) as pipeline, Trial(shop) as trial:

            async def has_overdue_event() -> bool:
                reply = await trial.get("/internal/sales-lag")
                return reply.ok and reply.json()["overdue"] > 0 and reply.json()["alert"]

            await shop.restart("app1")
            await pipeline.start_consumers(1)
            for statement in REFUSED_STATEMENTS:
                with pytest.raises((psycopg.errors.InsufficientPrivilege, psycopg.errors.CheckViolation)):
                    await shop.query(statement)
            await shop.query("SELECT pg_logical_emit_message(true, repeat(E'p\\n', 1000000), 'x')")
            assert (await trial.checkout()).ok
            assert await pipeline.count_wrong_customers() == 0

            await pipeline.query_as_superuser("ALTER ROLE debezium PASSWORD 'another'")
            await pipeline.query_as_superuser(
                "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'debezium'"
            )
            await wait_for_failure(pipeline)
            await pipeline.query_as_superuser(f"ALTER ROLE debezium PASSWORD '{pipeline.password}'")
            assert (await trial.checkout()).ok
            await restart_failed_task(pipeline)
            assert await pipeline.count_wrong_customers() == 0

            await pipeline.query_as_superuser("ALTER PUBLICATION shop DROP TABLE debezium.outbox")
            assert (await trial.checkout()).ok
            await wait_for(has_overdue_event, "the report of the missing event")
            await pipeline.query_as_superuser("ALTER PUBLICATION shop ADD TABLE debezium.outbox")
            await follow(pipeline, "Finding the cause")
            await follow(pipeline, "Publishing the missing events")
            assert await pipeline.count_wrong_customers() == 0
            assert await shop.query("SELECT DISTINCT name FROM callers WHERE name <> session_user") == []
